#!/usr/bin/env bash
# Checks the Python files with pinned versions of ruff and mypy, which are installed into the cache once.
set -euo pipefail
cd "$(dirname "$0")/.."

readonly ruff=0.17.9 mypy=2.5.0 pytest=9.2.0
readonly root=${XDG_CACHE_HOME:-$HOME/.cache}/stead-ci-tools/python-$ruff-$mypy-$pytest

if [ ! -e "$root/installed" ]; then
  python3 -m venv --clear "$root"
  "$root/bin/pip" install --quiet --disable-pip-version-check "ruff==$ruff" "mypy==$mypy" "pytest==$pytest"
  touch "$root/installed"
fi
mapfile -t files < <(git ls-files '*.py')
"$root/bin/ruff" check --quiet --no-cache --line-length 120 --target-version py315 --select E,F,W,B,UP "${files[@]}"
"$root/bin/ruff" format --quiet --no-cache --line-length 120 --target-version py315 --diff "${files[@]}"
# Several examples have a module of the same name, so each file is checked alone. Tests need no types.
for file in "${files[@]}"; do
  [[ -L $file || $file == */tests/* ]] || "$root/bin/mypy" --strict --no-error-summary --cache-dir "$root/cache" "$file"
done
