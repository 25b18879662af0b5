#!/bin/sh
# Runs the schema update of a new engine on a copy of its database. Standard input has a member's archive from a backup.
#   $1  the name of the daemon: incusd or lxd
#   $2  the version that the cluster runs
#   $3  the cluster address of the archive's member, as HOST:PORT
#   $4  a command that installs the new version, or nothing if this host has it
#
# The caller provides new mount, PID, network, IPC and UTS namespaces. All writes go to a tmpfs that ends with them, and the
# host's disks, devices and sockets are out of reach. The first line of the output is the result, and the rest has details.
set -u
daemon=$1 from=$2 address=$3 install=$4
root=/run/root copy=/run/engine log=/run/log
export PATH="/usr/libexec/incus:/opt/incus/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

end() {
  printf '%s\n' "$@"
  exit
}

enter() { env INCUS_DIR="$copy" LXD_DIR="$copy" LD_LIBRARY_PATH=/opt/incus/lib "$@"; }

isolate() {
  mount -t tmpfs -o mode=700 tmpfs /run && mkdir "$root" && cd "$root" || return
  mkdir dev proc run sys && mkdir "$root$copy" && : >"$root$log" || return
  for name in bin boot etc home lib lib64 opt root sbin srv tmp usr var; do
    if [ -L "/$name" ]; then
      cp -P "/$name" . || return
    elif [ -d "/$name" ]; then
      mkdir -p "$name" "/run/upper/$name" "/run/work/$name" &&
        mount -t overlay -o "lowerdir=/$name,upperdir=/run/upper/$name,workdir=/run/work/$name" overlay "$name" || return
    fi
  done
  for name in null zero random urandom; do
    : >"dev/$name" && mount --bind "/dev/$name" "dev/$name" || return
  done
  ln -s /proc/self/fd dev/fd && mount -t proc proc proc && mount --bind -o ro proc/sys proc/sys || return
  host=${address%:*} host=${host#[} host=${host%]}
  ip link set lo up || return
  case $host in
    *:* | *.*.*.*[0-9]) ip address add "$host" dev lo ;;
    *) rm -f etc/hosts && echo "127.0.0.1 localhost $host" >etc/hosts ;;
  esac || return
  # LXD would leave a chroot when one of its threads enters a mount namespace.
  mkdir old && mount --rbind "$root" "$root" && cd "$root" && pivot_root . old && cd / && umount -l /old
}

isolate >/dev/null 2>/dev/null </dev/null || end impossible "the host cannot isolate a copy; it needs overlayfs, mount, pivot_root and ip"
tar -xz -C "$copy" 2>"$log" || end impossible "cannot unpack the backup: $(tail -n 1 "$log")"
exec </dev/null

if [ -n "$install" ]; then
  # Its restart of the engine fails here, so the version decides whether it has worked.
  timeout 300 sh -c "$install" >"$log" 2>&1
fi
version=$(enter "$daemon" --version 2>/dev/null) || end impossible "the new $daemon does not run"
[ "$version" != "$from" ] || end unchanged "$(tail -n 1 "$log")"

enter "$daemon" cluster recover-from-quorum-loss --quiet >"$log" 2>&1 ||
  end impossible "cannot make the copy a cluster of one member: $(tail -n 1 "$log")"
# The update waits for all members but those that are pending.
echo "UPDATE nodes SET state = 1 WHERE address != '$address';" >>"$copy/database/patch.global.sql"

enter "$daemon" --verbose >"$log" 2>&1 &
for _ in $(seq 2400); do
  # The daemon would continue with its pools and instances. It is killed when this script ends.
  grep -q 'Initialized global database' "$log" && end passed "$version"
  if ! kill -0 $! 2>/dev/null; then
    error=$(sed -n 's/^Error: //p' "$log" | tail -n 1)
    case $error in
      *'Failed to initialize global database'* | *'creating database'* | *'apply update'*) end failed "$version" "$error" ;;
      *) end impossible "the daemon ended before its schema update: ${error:-$(tail -n 1 "$log")}" ;;
    esac
  fi
  sleep 0.1
done
end impossible "the schema update did not end within four minutes"
