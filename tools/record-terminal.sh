#!/usr/bin/env bash
# Records the README's animation, docs/images/terminal.svg, in real time with the `stead` on the PATH.
# Needs root, Debian's package termtosvg, and the image incus-node.
set -euo pipefail
cd "$(dirname "$0")/.."

readonly cluster=tour
readonly picture=docs/images/terminal.svg
readonly max_bytes=300000

fail() {
  echo "record-terminal: $1" >&2
  exit 1
}

show() { # SECONDS COMMAND…: types the command, runs it, and leaves this much time to read its output
  local pause=$1
  shift
  printf '\033[32m#\033[0m'
  for word in "$@"; do
    printf ' \033[1m%s\033[0m' "$word"
    sleep 0.2
  done
  echo
  "$@"
  echo
  sleep "$pause"
}

# termtosvg ignores its command's exit code, so a file reports the success.
if [ "${1-}" = --play ]; then
  show 4 stead create $cluster
  show 2 stead fault $cluster --node node3 --power-cut
  show 4 stead status $cluster
  show 2 stead heal $cluster
  show 0 stead down $cluster
  touch "$RECORDING/complete"
  exit
fi

[ "$(id -u)" = 0 ] || fail "namespace nodes need root"
command -v termtosvg >/dev/null || fail "termtosvg not found; run: apt install termtosvg"
stead image show incus-node >/dev/null
clusters=$(stead ls)
if grep -q "^$cluster " <<<"$clusters"; then
  fail "cluster $cluster exists, and the recording would delete it"
fi

RECORDING=$(mktemp -d)
export RECORDING
trap 'rm -r "$RECORDING"; stead down --if-exists $cluster >/dev/null' EXIT

# termtosvg stops at the end of its input, so give it a pipe that stays open.
mkfifo "$RECORDING/input"
TERM=xterm-256color termtosvg "$RECORDING/terminal.svg" --command 'tools/record-terminal.sh --play' \
  --screen-geometry 110x24 --template window_frame --min-frame-duration 150 --loop-delay 4000 <>"$RECORDING/input"
[ -e "$RECORDING/complete" ] || fail "a command failed, so $picture is unchanged"
[ "$(stat -c %s "$RECORDING/terminal.svg")" -le $max_bytes ] ||
  fail "the recording exceeds $max_bytes bytes; try again on an idle host"
cp "$RECORDING/terminal.svg" $picture
