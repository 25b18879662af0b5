#!/usr/bin/env bash
# Checks formatting, clippy warnings and shell syntax. PROFILE=release reuses the build scripts and procedural macros
# that the release profile has already built.
set -euo pipefail
cd "$(dirname "$0")/.."

echo "lint: cargo fmt --check"
cargo fmt --all --check
for workspace in fuzz scriptlet; do
  cargo fmt --manifest-path $workspace/Cargo.toml --check
done
echo "lint: bash -n"
for script in .ci/run tools/*.sh bench/*.sh; do
  bash -n "$script"
done
echo "lint: shellcheck"
git ls-files '*.sh' | { grep -vxFf tools/shellcheck-exempt.txt || true; } | xargs --no-run-if-empty shellcheck .ci/run
echo "lint: go vet"
git ls-files '*.go' | { grep -vxFf tools/go-vet-exempt.txt || true; } | xargs --no-run-if-empty dirname | sort -u |
  xargs --no-run-if-empty -I{} go vet -C {} .
echo "lint: ruff and mypy"
tools/python-lint.sh
echo "lint: actionlint"
tools/actionlint.sh
echo "lint: cargo clippy -D warnings"
cargo clippy --locked --quiet --profile "${PROFILE:-dev}" --workspace --all-targets -- -D warnings
