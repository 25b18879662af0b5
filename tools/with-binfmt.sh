#!/usr/bin/env bash
# Runs a command so that it can execute arm64 programs. If this machine cannot, the command runs in a user namespace
# that has its own binfmt_misc (Linux 6.7 or later), so the machine's configuration is not changed. Requires root.
set -euo pipefail

die() { echo "with-binfmt: $1" >&2; exit "${2:-1}"; }

readonly handlers=/proc/sys/fs/binfmt_misc rule=/usr/lib/binfmt.d/qemu-aarch64.conf
[ $# -gt 0 ] || die "usage: tools/with-binfmt.sh COMMAND [ARGUMENT...]" 2
# QEMU's default CPU has pointer authentication, which is slow to emulate.
export QEMU_CPU=${QEMU_CPU:-cortex-a72}
if [ "$(uname -m)" = aarch64 ] || grep -qsx enabled "$handlers/qemu-aarch64"; then exec "$@"; fi
[ -e "$rule" ] || die "$rule not found; run \`tools/deps.sh arm64\`"
[ "$(id -u)" = 0 ] || die "no binfmt_misc handler for arm64 is registered, and a private one requires root"

# Only a process outside a user namespace can map all IDs into it.
coproc HOLDER { exec unshare --user sh -c 'echo; exec cat'; }
read -r <&"${HOLDER[0]}" || die "cannot create a user namespace"
echo '0 0 4294967295' >"/proc/$HOLDER_PID/uid_map"
echo '0 0 4294967295' >"/proc/$HOLDER_PID/gid_map"
exec {namespace}<"/proc/$HOLDER_PID/ns/user"
kill "$HOLDER_PID"
wait "$HOLDER_PID" || true

# shellcheck disable=SC2016 # the inner shell expands these
exec nsenter --user="/proc/self/fd/$namespace" unshare --mount sh -ec '
  mount -t binfmt_misc binfmt_misc "$1"
  cat "$2" >"$1/register"
  shift 2
  exec "$@"' with-binfmt "$handlers" "$rule" "$@"
