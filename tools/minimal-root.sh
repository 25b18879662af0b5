#!/usr/bin/env bash
# Provides a minimal Debian system without a checkout, Rust or Go, in which tests and benchmarks install the packages.
#
#   minimal-root.sh prepare SUITE DEB [PACKAGE...]
#       Prints the path of a cached root. The root has only essential packages, apt and mount. Its apt cache holds
#       what DEB and each PACKAGE need, so they can be installed without a network.
#   minimal-root.sh enter DIRECTORY
#       Makes DIRECTORY the root of the current namespaces, prints "ready", and waits for the end of standard input.
#       It must be PID 1 of new PID and mount namespaces.
set -euo pipefail
export LC_ALL=C

# An older root is rebuilt, so that it follows Debian's point releases.
readonly max_age_days=14

prepare() {
  local suite=$1 deb=$2 key root
  shift 2
  local cache=${XDG_CACHE_HOME:-$HOME/.cache}/stead-ci-roots
  key=$({ dpkg-deb --field "$deb" Depends Recommends && declare -f prepare && echo "$@"; } | sha256sum | cut -c 1-16)
  root=$cache/$suite-$key
  mkdir -p "$cache"
  exec 9>"$cache/$suite.lock"
  flock 9
  if [ -z "$(find "$root" -maxdepth 0 -mtime "-$max_age_days" 2>/dev/null)" ]; then
    rm -rf --one-file-system "$cache/$suite"-*
    # shellcheck disable=SC2016 # mmdebstrap expands the hooks.
    DEB=$deb PACKAGES="$*" unshare --mount mmdebstrap --quiet --mode=root --variant=apt --include=mount \
      --skip=cleanup/apt/lists,cleanup/apt/cache \
      --customize-hook='cp "$DEB" "$1/tmp/package.deb"' \
      --customize-hook='chroot "$1" apt-get install -qq --download-only -o APT::Install-Recommends=1 /tmp/package.deb' \
      --customize-hook='chroot "$1" apt-get install -qq --download-only --no-install-recommends $PACKAGES' \
      "$suite" "$root.new" >&2
    touch "$root.new"
    mv "$root.new" "$root"
  fi
  echo "$root"
}

enter() {
  [ $$ = 1 ] || { echo "minimal-root: enter must run in new PID and mount namespaces" >&2; exit 2; }
  mount --bind "$1" "$1"
  cd "$1"
  mount -t proc proc proc
  mount -t tmpfs -o mode=755 tmpfs run
  mount -t sysfs sysfs sys
  mount --rbind /sys/fs/cgroup sys/fs/cgroup
  mount --rbind /dev dev
  # Not chroot: the kernel does not allow a process in a chroot to create user namespaces.
  pivot_root . mnt
  hash -r
  exec /bin/bash -ec 'umount --lazy /mnt; echo ready; read -r _ || true'
}

case "${1-}" in
  prepare | enter) "$@" ;;
  *) echo "usage: tools/minimal-root.sh prepare SUITE DEB [PACKAGE...] | enter DIRECTORY" >&2; exit 2 ;;
esac
