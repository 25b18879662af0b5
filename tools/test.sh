#!/usr/bin/env bash
# Everything that CI runs. Steps that use different resources run at the same time: building images is mostly dpkg on
# one CPU, so the checks and the tests are compiled meanwhile. Logs, junit.xml and the steps' durations are kept in
# build/test/. The last line is "N passed, N failed, N skipped" in total; if $STEAD_SUMMARY is set, it goes to that file
# instead. With the argument `long`, runs the tests of `make test-long`, and uses build/test-long/. ONLY selects tests by
# name, and RESUME=1 continues an interrupted run.
set -uo pipefail
cd "$(dirname "$0")/.."
export CARGO_TERM_COLOR=never
# The store of `make images`; tests of machines and clusters use its images.
export STEAD_TEST_STORE=${STEAD_TEST_STORE:-/var/lib/stead/images}
readonly run=${1:-standard} profile=ci compile_seconds=2400
if [ "$run" = long ]; then
  readonly test_seconds=57600 logs=build/test-long
else
  readonly test_seconds=3600 logs=build/test
fi
export PROFILE=$profile

# Third-party crates compiled by an earlier run on this machine are reused, from a folder outside the clone, one for
# each combination of flags and compiler, up to 12 GiB. Our own crates are always compiled. Only in CI: a developer's
# target/ is left alone.
if [ -n "${CI-}" ] && [ -z "${CARGO_TARGET_DIR-}" ]; then
  cache=${XDG_CACHE_HOME:-$HOME/.cache}/stead-ci
  key=$({ cat .cargo/config.toml; rustc -vV; } | sha256sum | cut -c 1-16)
  export CARGO_TARGET_DIR=$cache/$key
  mkdir -p "$CARGO_TARGET_DIR"
  [ "$(du -sm "$CARGO_TARGET_DIR" | cut -f 1)" -le 12288 ] || rm -rf "$CARGO_TARGET_DIR"/*/*/incremental
  [ "$(du -sm "$CARGO_TARGET_DIR" | cut -f 1)" -le 12288 ] || find "$CARGO_TARGET_DIR" -mindepth 1 -delete
  find "$cache" -mindepth 1 -maxdepth 1 ! -name "$key" -exec rm -rf {} +
  find "$CARGO_TARGET_DIR" -depth -mindepth 1 ! -path '*/incremental/*' \( -name 'stead*' -o -name 'libstead*' -o -name 'xtask*' -o -name 'it-*' \) -exec rm -rf {} +
fi

# Whether an earlier run left compiled crates and images: the goals differ (`make bench ONLY=ci`).
state=cold
[ -n "$(find "${CARGO_TARGET_DIR:-target}" -name 'libtokio-*.rlib' -print -quit 2>/dev/null)" ] && [ -e "$STEAD_TEST_STORE/images/base" ] && state=warm

[ -n "${RESUME-}" ] || rm -rf "$logs"
rm -f "$logs"/{steps,counts,*.pid}
mkdir -p "$logs"
: >"$logs/notes"
began=$SECONDS

# `timeout` starts a process group of its own, which does not receive Ctrl-C, so `interrupt` needs its process ID.
limited() { # NAME SECONDS COMMAND…
  local file=$logs/$1.pid status
  timeout --kill-after=120 "${@:2}" </dev/null &
  echo $! >"$file"
  wait $!
  status=$?
  rm -f "$file"
  return "$status"
}

interrupt() {
  trap '' INT TERM
  cat "$logs"/*.pid 2>/dev/null | xargs --no-run-if-empty kill
  wait
  exit 130
}
trap interrupt INT TERM

step() { # NAME SECONDS COMMAND…: runs it, with its output in NAME.log; its exit code is the command's
  local name=$1 limit=$2 started=$SECONDS status
  shift 2
  printf '\n==> %s\n' "$name"
  limited "$name" "$limit" "$@" >"$logs/$name.log" 2>&1
  status=$?
  # In one write, because another step may write at the same time.
  printf '%s\n--- %s: %d s\n' "$(cat "$logs/$name.log")" "$name" $((SECONDS - started))
  printf '%s %d %d\n' "$name" $((SECONDS - started)) "$status" >>"$logs/steps"
  # CI does not allow a step to be skipped.
  sed -n "s/^SKIP /$([ -n "${CI-}" ] && echo FAIL || echo SKIP) /p" "$logs/$name.log" >>"$logs/notes"
  [ "$status" = 0 ] && return
  printf 'FAIL %s: %s\n' "$name" "$([ "$status" = 124 ] && echo "took too long" || echo "exit $status")" >>"$logs/notes"
  return "$status"
}

# The runner's own output is shown at once, not at the end of the step.
tests() { # NAME SECONDS ARGUMENTS…
  local name=$1 limit=$2 started=$SECONDS status
  shift 2
  printf '\n==> %s\n' "$name"
  limited "$name" "$limit" "$xtask" test --profile "$profile" --run "$run" ${CI:+--deny-skips} ${RESUME:+--resume} \
    --out "$logs" "$@" 2>&1 | tee "$logs/$name.log" &
  wait $!
  status=$?
  printf -- '--- %s: %d s\n' "$name" $((SECONDS - started))
  printf '%s %d %d\n' "$name" $((SECONDS - started)) "$status" >>"$logs/steps"
  [ "$status" -le 1 ] && [ -s "$logs/counts" ] || echo "FAIL $name: exit $status" >>"$logs/notes"
  return "$status"
}

finish() {
  local passed=0 failed=0 skipped=0 file
  printf '\n%-12s %8s\n' step seconds
  while read -r name seconds _; do
    printf '%-12s %8d\n' "$name" "$seconds"
  done <"$logs/steps"
  printf '%-12s %8d\n' "all, $state" $((SECONDS - began))
  echo "all-$state $((SECONDS - began)) 0" >>"$logs/steps"
  for file in "$logs/counts" "$logs/notes"; do
    [ -e "$file" ] || continue
    [ "$file" = "$logs/counts" ] && read -r passed failed skipped <"$file"
    grep -E '^(FAIL|SKIP) ' "$file"
  done
  failed=$((failed + $(grep -c '^FAIL ' "$logs/notes")))
  skipped=$((skipped + $(grep -c '^SKIP ' "$logs/notes")))
  # Examples in documentation, which only cargo runs.
  passed=$((passed + $(awk '/^test result: ok/ { n += $4 } END { print n + 0 }' "$logs/compile.log" 2>/dev/null || echo 0)))
  local summary="$passed passed, $failed failed, $skipped skipped"
  printf '\n'
  if [ -n "${STEAD_SUMMARY-}" ]; then
    printf '%s\n' "$summary" >"$STEAD_SUMMARY"
  else
    printf '%s\n' "$summary"
  fi
  [ "$failed" = 0 ] && exit 0
  exit 1
}

leftovers() { # compares with what was there before: a running cluster of the user's is none of our business
  local new
  new=$(comm -13 "$logs/before" <(tools/leftovers.sh --list | sort))
  [ -z "$new" ] && return
  printf 'tests left behind:\n%s\n' "$new"
  return 1
}

# Without `make build` first, which would wait for the compiler's lock.
images() {
  make --old-file=build images IMAGES="base incus-node lxd-node debian-12 incus7-node pod" &&
    build/stead image build examples/ha-registry/image.yaml
}
# Compiles Kubernetes at a low priority beside everything else. Go's caches, in the user's home, outlive the clone.
kubernetes() { make --old-file=build images IMAGES=kubernetes-node; }
# The two kernels take 14 and 40 CPU-minutes, and are rebuilt only when their source, options or compiler change.
long_images() { make --old-file=build images IMAGES="${LONG_IMAGES-pod-lxd base-minimal base-full}"; }
compile() {
  tools/lint.sh &&
    cargo test --locked --workspace --no-run --profile "$profile" &&
    cargo test --locked --workspace --no-run --profile "$profile" --manifest-path scriptlet/Cargo.toml &&
    cargo test --locked --workspace --doc --profile "$profile"
}
export -f leftovers images kubernetes long_images compile
export logs profile

step deps 600 tools/deps.sh || finish
tools/leftovers.sh --list | sort >"$logs/before"
export BUILD_FLAGS=--tests
step build "$compile_seconds" make build || finish
# The standard run saves time by not optimising our own crates. The long run tests the binaries that ship.
if [ "$run" = long ]; then
  step release 7200 make build PROFILE=release BUILD_FLAGS= || finish
  export STEAD_TEST_BINARIES=$PWD/build
fi
readonly xtask=${CARGO_TARGET_DIR:-target}/$(rustc -vV | sed -n 's/^host: //p')/$profile/xtask
# A forbidden licence is a failure, but the other steps still run.
{ step images 1500 bash -c images && { step deny 900 tools/deny.sh || true; }; } &
images=$!
step kubernetes 2400 bash -c kubernetes &
kubernetes=$!
step compile "$compile_seconds" bash -c compile
compiled=$?
wait "$images"
imaged=$?
wait "$kubernetes"
[ "$imaged$?$compiled" = 000 ] || finish
if [ "$run" = long ]; then
  step long-images 7200 bash -c long_images || finish
fi
read -ra filters <<<"${ONLY-}"
tests tests "$test_seconds" --manifest-path Cargo.toml --manifest-path scriptlet/Cargo.toml "${filters[@]}"
step leftovers 60 bash -c leftovers
finish
