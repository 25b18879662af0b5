#!/usr/bin/env bash
# Fails if Rust is missing or older than Cargo.toml requires. An old cargo cannot report that itself, because it first
# fails on .cargo/config.toml. CARGO selects the toolchain.
set -euo pipefail
cd "$(dirname "$0")/.."

needed=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
if ! read -r _ found _ < <("${CARGO:-cargo}" --version 2>/dev/null); then
  echo "build: cannot run cargo; install Rust $needed or later from https://rustup.rs" >&2
  exit 1
fi
if ! printf '%s\n' "$needed" "$found" | sort --version-sort --check=quiet; then
  echo "build: Stead needs Rust $needed or later, but cargo is $found; run \`rustup update\`, or install Rust from https://rustup.rs" >&2
  exit 1
fi
