#!/usr/bin/env bash
# Checks the GitHub workflows, their shell scripts and their use of action.yml. The pinned version of actionlint is
# installed into the cache once: from conda-forge if micromamba is available, and otherwise with `go install`.
set -euo pipefail
cd "$(dirname "$0")/.."

readonly version=1.7.12
readonly root=${XDG_CACHE_HOME:-$HOME/.cache}/stead-ci-tools/actionlint-$version
readonly actionlint=$root/bin/actionlint

if [ ! -x "$actionlint" ] && command -v micromamba >/dev/null; then
  micromamba create --quiet --yes --no-deps --prefix "$root" --channel conda-forge "actionlint=$version" || rm -rf "$root"
fi
if [ ! -x "$actionlint" ]; then
  GOBIN=$root/bin go install "github.com/rhysd/actionlint/cmd/actionlint@v$version"
fi
"$actionlint" .github/workflows/*.yml
