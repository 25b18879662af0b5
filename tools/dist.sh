#!/usr/bin/env bash
# Packs two existing binaries into a .deb, an .rpm and a tarball, and writes SHA256SUMS. It compiles nothing. The same
# binaries, commit and tools always give the same bytes.
#
# The packages have no maintainer scripts and own nothing in /var. Installing, upgrading and removing them therefore
# never starts or stops a service, and never touches clusters or images. Only the additional .deb for OpenNebula hosts has
# a file in /etc.
set -euo pipefail
export LC_ALL=C TZ=UTC
umask 022

usage() {
  cat <<'END'
usage: tools/dist.sh [--bin DIRECTORY] [--out DIRECTORY] [--quick] [deb] [rpm] [tar] [opennebula]

  --bin DIRECTORY  where stead and stead-node are (default: build, or build/arm64 for ARCH=arm64 on amd64)
  --out DIRECTORY  where to write the packages (default: dist in that default directory)
  --quick          compress as little as possible, for tests

The packages get the architecture of the binaries. Packing arm64 binaries on amd64 needs `tools/deps.sh arm64`.

STEAD_MAINTAINER ("Name <address>") and SOURCE_DATE_EPOCH override the maintainer and the time of the files.
END
}
die() { echo "dist: $1" >&2; exit "${2:-1}"; }

top=$(realpath "$(dirname "$0")/..")
host=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
bin=$top/build
[ "${ARCH:-$host}" = "$host" ] || bin+=/$ARCH
out=$bin/dist quick=0 formats=()
while [ $# -gt 0 ]; do
  case $1 in
    --bin | --out)
      [ -n "${2-}" ] || die "$1 needs a directory" 2
      printf -v "${1#--}" %s "$(realpath -m -- "$2")"
      shift
      ;;
    --quick) quick=1 ;;
    deb | rpm | tar | opennebula) formats+=("$1") ;;
    -h | --help) usage; exit ;;
    *) usage >&2; exit 2 ;;
  esac
  shift
done
if [ ${#formats[@]} = 0 ]; then
  formats=(tar)
  if command -v dpkg-deb >/dev/null; then formats+=(deb opennebula); else echo "dist: no .deb, because dpkg-deb is not installed"; fi
  if command -v rpmbuild >/dev/null; then formats+=(rpm); else echo "dist: no .rpm, because rpmbuild is not installed"; fi
fi
cd "$top"

# The .invalid domain is reserved (RFC 2606): the project has no address yet.
readonly maintainer=${STEAD_MAINTAINER:-Stead developers <developers@stead.invalid>}
[[ $maintainer =~ ^[^\<\>%[:cntrl:]]+\ \<[^\<\>%[:space:]]+@[^\<\>%[:space:]]+\>$ ]] ||
  die "STEAD_MAINTAINER must have the form \"Name <address>\"" 2
[[ " ${formats[*]} " != *" rpm "* ]] || command -v rpmbuild >/dev/null ||
  die "rpmbuild is not installed; run \`tools/deps.sh dist\`"

architecture=
for program in stead stead-node; do
  [ -x "$bin/$program" ] || die "$bin/$program not found; run \`make build\`" 2
  [[ $(readelf --program-headers "$bin/$program") != *INTERP* ]] || die "$bin/$program is not linked statically" 2
  case $(readelf --file-header "$bin/$program") in
    *X86-64*) found=amd64 machine=x86_64 ;;
    *AArch64*) found=arm64 machine=aarch64 ;;
    *) die "$bin/$program is built for neither amd64 nor arm64" 2 ;;
  esac
  [ "${architecture:=$found}" = "$found" ] || die "$bin/stead is built for $architecture, but $bin/$program for $found" 2
done
stead=("$bin/stead") strip=strip
if [ "$architecture" != "$host" ]; then
  stead=("$(command -v "qemu-$machine-static" || echo "qemu-$machine")" "$bin/stead") strip=$machine-linux-gnu-strip
  for program in "${stead[0]}" "$strip"; do
    command -v "$program" >/dev/null || die "$program is not installed; run \`tools/deps.sh arm64\`"
  done
fi
read -r _ version _ < <("${stead[@]}" --version)
# A tilde makes dpkg and rpm sort a pre-release before its release.
readonly version package_version=${version/-/\~}

if [ -z "${SOURCE_DATE_EPOCH-}" ]; then
  read -r _ SOURCE_DATE_EPOCH <packaging/commit.txt
  [[ $SOURCE_DATE_EPOCH =~ ^[0-9]+$ ]] || SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) || true
fi
[[ $SOURCE_DATE_EPOCH =~ ^[0-9]+$ ]] || die "the time of the commit is unknown; set SOURCE_DATE_EPOCH to a number" 2
export SOURCE_DATE_EPOCH

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/out"

put() { install -D -m 644 "$1" "$2"; }
# Some versions of uutils' `install` cannot read /dev/stdin.
put_stdin() {
  mkdir -p "$(dirname "$1")"
  cat >"$1"
}
compress() { gzip -9 --no-name "$@"; }

# The files that all formats share, relative to the installation prefix.
stage_common() {
  local prefix=$work/common
  install -D -m 755 --strip --strip-program "$strip" -t "$prefix/bin" "$bin/stead" "$bin/stead-node"
  install -D -m 644 -t "$prefix/lib/systemd/system" packaging/systemd/system/*
  put packaging/prometheus/alerts.yml "$prefix/share/stead/prometheus/alerts.yml"
  put packaging/systemd/user/stead.service "$prefix/lib/systemd/user/stead.service"
  put packaging/apparmor/stead "$prefix/share/stead/apparmor/stead"
  put packaging/apparmor/abstractions/base.d/stead "$prefix/share/stead/apparmor/abstractions/base.d/stead"
  put packaging/stead-node.1 "$prefix/share/man/man1/stead-node.1"
  "${stead[@]}" tool man "$prefix/share/man/man1"
  chmod -R u=rwX,go=rX "$prefix/share/man"
  compress "$prefix"/share/man/man1/*.1
  "${stead[@]}" tool completions bash | put_stdin "$prefix/share/bash-completion/completions/stead"
  "${stead[@]}" tool completions fish | put_stdin "$prefix/share/fish/vendor_completions.d/stead.fish"
  "${stead[@]}" tool completions zsh | put_stdin "$prefix/share/zsh/site-functions/_stead"
  install -D -m 644 -t "$prefix/share/doc/stead" README.md CHANGELOG.md
  install -D -m 644 -t "$prefix/share/licenses/stead" LICENSE-APACHE LICENSE-MIT
  tools/licences.sh "$architecture" >"$prefix/share/licenses/stead/THIRD-PARTY-LICENSES"
}

# Makes PREFIX a tree of hard links to the shared files. Replace a file in it rather than editing the file.
stage() {
  mkdir -p "$(dirname "$1")"
  cp -al "$work/common" "$1"
  # The cp of uutils 0.0.30 leaves some directories with mode 700.
  find "$1" -type d -exec chmod 755 {} +
}

set_times() { find "$1" -exec touch --no-dereference --date "@$SOURCE_DATE_EPOCH" {} +; }

pack_deb() {
  local root=$work/deb control file compression=(-Zxz)
  local share=$root/usr/share doc=$root/usr/share/doc/stead
  stage "$root/usr"
  mv "$share/zsh/site-functions" "$share/zsh/vendor-completions"
  # Debian Policy, chapter 12, prescribes these names and the compression.
  cat packaging/deb/copyright LICENSE-MIT >"$doc/copyright"
  for file in "$doc/README.md" "$doc/CHANGELOG.md" "$share/licenses/stead/THIRD-PARTY-LICENSES"; do
    compress <"$file" >"$doc/${file##*/}.gz"
  done
  rm -r "$doc"/*.md "$share/licenses"
  printf 'stead (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.gz.\n\n -- %s  %s\n' \
    "$package_version" "$maintainer" "$(date -R --date "@$SOURCE_DATE_EPOCH")" | compress >"$doc/changelog.gz"
  put packaging/deb/lintian-overrides "$share/lintian/overrides/stead"

  control=$(<packaging/deb/control)
  control=${control/@VERSION@/"$package_version"}
  control=${control/@ARCHITECTURE@/"$architecture"}
  if [ "$architecture" = arm64 ]; then
    control=${control//qemu-system-x86/qemu-system-arm}
    # Boot media are supported only for amd64.
    for file in grub-efi-amd64-bin grub-pc-bin ipxe xorriso; do control=${control/, "$file"/}; done
  fi
  control=${control/@MAINTAINER@/"$maintainer"}
  # Not du, whose result depends on the filesystem.
  control=${control/@SIZE@/$(find "$root" -type f -printf '%s\n' | awk '{ n += int(($1 + 1023) / 1024) } END { print n }')}
  mkdir "$root/DEBIAN"
  printf '%s\n' "$control" >"$root/DEBIAN/control"
  (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  set_times "$root"
  [ $quick = 0 ] || compression=(-Znone)
  dpkg-deb --root-owner-group "${compression[@]}" --build "$root" "$work/out/stead_${version}_$architecture.deb" >/dev/null
}

pack_opennebula() {
  local name=stead-opennebula-node control
  local root=$work/$name
  install -D -m 440 packaging/opennebula/sudoers "$root/etc/sudoers.d/stead-one"
  install -D packaging/opennebula/vmdk-mapper.sh "$root/usr/libexec/stead/vmdk-mapper"
  echo nbd | put_stdin "$root/usr/lib/modules-load.d/$name.conf"
  echo 'options nbd nbds_max=64' | put_stdin "$root/usr/lib/modprobe.d/$name.conf"
  mkdir -p "$root/usr/share/doc" "$root/DEBIAN"
  ln -s stead "$root/usr/share/doc/$name"
  control=$(<packaging/opennebula/control)
  control=${control//@VERSION@/"$package_version"}
  printf '%s\n' "${control/@MAINTAINER@/"$maintainer"}" >"$root/DEBIAN/control"
  echo /etc/sudoers.d/stead-one >"$root/DEBIAN/conffiles"
  (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  set_times "$root"
  dpkg-deb --root-owner-group -Zxz --build "$root" "$work/out/${name}_${version}_all.deb" >/dev/null
}

pack_rpm() {
  local root=$work/rpm payload=w6.xzdio
  stage "$root/usr"
  set_times "$root"
  [ $quick = 0 ] || payload=w0.gzdio
  # rpmbuild reads and creates files in the home directory.
  HOME=$work STEAD_STAGE=$root rpmbuild --quiet -bb --target "$machine-linux" packaging/rpm/stead.spec >/dev/null \
    --define "_topdir $work/rpmbuild" --define "_rpmdir $work/out" \
    --define "_build_name_fmt stead-$version-1.%%{ARCH}.rpm" \
    --define "stead_version $package_version" --define "stead_maintainer $maintainer" \
    --define "stead_date $(date '+%a %b %d %Y' --date "@$SOURCE_DATE_EPOCH")" \
    --define "_binary_payload $payload" --define "_buildhost localhost" \
    --define "use_source_date_epoch_as_buildtime 1" --define "clamp_mtime_to_source_date_epoch 1"
}

# The tarball is for the prefix /usr/local.
pack_tar() {
  local name=stead-$version-linux-$architecture level=-9
  stage "$work/tar/$name"
  sed -i 's|=/usr/bin/stead |=/usr/local/bin/stead |' "$work/tar/$name"/lib/systemd/*/stead*.service
  [ $quick = 0 ] || level=-1
  tar --create --directory "$work/tar" --format gnu --sort name --numeric-owner --owner 0 --group 0 \
    --mtime "@$SOURCE_DATE_EPOCH" "$name" | gzip "$level" --no-name >"$work/out/$name.tar.gz"
}

stage_common
for format in "${formats[@]}"; do
  case $format in
    deb) pack_deb ;;
    rpm) pack_rpm ;;
    tar) pack_tar ;;
    opennebula) pack_opennebula ;;
  esac
done
cd "$work/out"
sha256sum -- * >"$work/SHA256SUMS"
mkdir -p "$out"
rm -f "$out"/stead*.deb "$out"/stead-*.rpm "$out"/stead-*.tar.gz
for file in * ../SHA256SUMS; do
  echo "dist: ${out#"$top/"}/${file#../}, $(($(stat -c %s "$file") / 1024)) KiB"
  mv "$file" "$out/"
done
