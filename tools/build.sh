#!/usr/bin/env bash
# Builds both binaries, from one profile, and puts them next to each other in build/: stead looks for stead-node beside
# itself. --tests: builds the test runner, too.
#
# ARCH=arm64 on an amd64 machine cross-compiles into build/arm64/. CARGO, RUSTC and CARGO_FLAGS select the toolchain and
# add flags to `cargo build`.
set -euo pipefail
cd "$(dirname "$0")/.."

cargo=${CARGO:-cargo} rustc=${RUSTC:-rustc}
tools/rust-version.sh
what=(-p stead)
[ "${1-}" = --tests ] && what+=(-p xtask)
profile=${PROFILE:-release}
triple=$("$rustc" -vV | sed -n 's/^host: //p') out=build
case ${ARCH-}:$triple in
  :* | amd64:x86_64-* | arm64:aarch64-*) ;;
  arm64:*)
    triple=aarch64-unknown-linux-gnu out=build/arm64
    [ -d "$("$rustc" --print target-libdir --target $triple)" ] || {
      echo "build: Rust cannot compile for arm64; run \`rustup target add $triple\`" >&2
      exit 1
    }
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=${CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER:-aarch64-linux-gnu-gcc}
    command -v "$CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER" >/dev/null || {
      echo "build: the linker for arm64 is not installed; run \`tools/deps.sh arm64\`" >&2
      exit 1
    }
    what+=(--target "$triple")
    ;;
  *)
    echo "build: cannot build for ARCH=$ARCH on $triple; ARCH must be arm64, or amd64 on an amd64 machine" >&2
    exit 2
    ;;
esac
read -ra flags <<<"${CARGO_FLAGS-}"
echo "build: cargo build --profile $profile ${what[*]}"
"$cargo" build --locked --profile "$profile" "${what[@]}" "${flags[@]}"

mkdir -p "$out"
for name in stead stead-node; do
  binary=${CARGO_TARGET_DIR:-target}/$triple/$profile/$name
  # A running binary cannot be overwritten, but another file can be renamed over it.
  if ! cmp -s "$binary" "$out/$name"; then
    cp "$binary" "$out/.$name.new"
    mv "$out/.$name.new" "$out/$name"
  fi
  echo "build: $out/$name, $(($(stat -c %s "$out/$name") / 1024)) KiB"
done
