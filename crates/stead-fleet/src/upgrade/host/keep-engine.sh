#!/bin/sh
# Runs the shell command $1. If apt would install another release of Incus or LXD, it fails before it installs anything.
# A new Debian revision of the same release is allowed.
directory=$(mktemp -d) || exit
trap 'rm -rf "$directory"' EXIT
cat >"$directory/hook" <<'END'
while read -r package; do
  name=$(dpkg-deb --field "$package" Package)
  case $name in incus | incus-base | lxd) ;; *) continue ;; esac
  old=$(dpkg-query --show --showformat '${Version}' "$name" 2>/dev/null)
  new=$(dpkg-deb --field "$package" Version)
  if [ -n "$old" ] && [ "${old%%-*}" != "${new%%-*}" ]; then
    echo "apt would upgrade $name from $old to $new, which cannot be done one member at a time; run" \
      "\`stead fleet upgrade-engine\` first, or hold the package with \`apt-mark hold $name\`" >"${0%/*}/refused"
    exit 1
  fi
done
END
{
  [ -z "${APT_CONFIG-}" ] || cat "$APT_CONFIG"
  echo "DPkg::Pre-Install-Pkgs:: \"sh $directory/hook\";"
} >"$directory/apt.conf"
APT_CONFIG=$directory/apt.conf sh -c "$1"
status=$?
[ -e "$directory/refused" ] || exit "$status"
cat "$directory/refused" >&2
exit 1
