#!/usr/bin/env bash
# Prepares and runs one run of tests: quick (`make test`), rest (what `make ci` adds to it), long or soak. Logs, junit.xml and
# the steps' durations are kept in build/test/ for the first, and in build/test-RUN/ for the others. The last line is
# "N passed, N failed, N skipped"; if $STEAD_SUMMARY is set, it is appended to that file instead. ONLY selects tests by name,
# and tools/test-options.sh reads BUDGET and SHARD.
set -uo pipefail
cd "$(dirname "$0")/.."
export CARGO_TERM_COLOR=never
# The store of `make images`; tests of machines and clusters use its images.
export STEAD_TEST_STORE=${STEAD_TEST_STORE:-/var/lib/stead/images}
readonly run=${1:?usage: tools/test.sh quick|rest|long|soak} profile=ci compile_seconds=2400
# The binaries under test. The tests themselves are always compiled in the quick profile.
readonly binaries=${PROFILE:-ci}
case $run in
  quick) readonly test_seconds=3600 logs=build/test results= ;;
  rest) readonly test_seconds=4200 logs=build/test-rest results= ;;
  long) readonly test_seconds=57600 logs=build/test-long results=tools/test-results.json ;;
  soak) readonly test_seconds=57600 logs=build/test-soak results=build/test-soak/results.json ;;
  *) echo "test: there is no run $run" >&2; exit 2 ;;
esac
. tools/test-options.sh
export PROFILE=$profile
tools/rust-version.sh || exit
is_root() { [ "$(id -u)" = 0 ]; }
if [ "$run" != quick ] && ! is_root; then
  echo "test: these tests need root; \`make test\` runs those that do not" >&2
  exit 2
fi

# Whether an earlier run left compiled crates and images.
state=cold
[ -n "$(find "${CARGO_TARGET_DIR:-target}" -name 'libtokio-*.rlib' -print -quit 2>/dev/null)" ] && [ -e "$STEAD_TEST_STORE/images/incus-node" ] && state=warm

mkdir -p "$logs"
exec 8>"$logs/lock"
if ! flock --nonblock 8; then
  echo "test: another run is using $logs; wait until it has ended" >&2
  exit 2
fi
rm -rf "$logs"/{steps,counts,output,junit.xml,*.log,*.pid}
: >"$logs/notes"
began=$SECONDS

# `timeout` starts a process group of its own, which does not receive Ctrl-C, so `interrupt` needs its process ID.
limited() { # NAME SECONDS COMMAND…
  local file=$logs/$1.pid started=$SECONDS status
  setpriv --pdeathsig TERM timeout --kill-after=120 "${@:2}" </dev/null 8>&- &
  echo $! >"$file"
  wait $!
  status=$?
  # Older versions of uutils report an expired limit as 125.
  [ "$status" = 125 ] && [ $((SECONDS - started)) -ge "$2" ] && status=124
  rm -f "$file"
  return "$status"
}

# Outlasts a signal and a closed terminal, so that a step can still report and clean up.
log_to() { # FILE
  trap '' HUP TERM
  # Not -p, its short form: with that, the tee of uutils 0.0.30 reads nothing until its output is closed.
  exec tee --output-error=warn-nopipe "$1"
}

interrupt() {
  trap '' HUP INT TERM
  # The whole process group, because the `timeout` of older versions of uutils does not forward the signal.
  cat "$logs"/*.pid 2>/dev/null | while read -r pid; do kill -- "-$pid" 2>/dev/null || kill "$pid"; done
  wait
  exit 130
}
trap interrupt HUP INT TERM

step() { # NAME SECONDS COMMAND…: runs it, with a copy of its output in NAME.log; its exit code is the command's
  local name=$1 limit started=$SECONDS status
  limit=$(seconds_left "$2")
  shift 2
  printf '\n==> %s\n' "$name"
  # Each line is marked, because another step may write at the same time.
  limited "$name" "$limit" "$@" 2>&1 | log_to "$logs/$name.log" | sed --unbuffered "s/^/[$name] /" &
  wait $!
  status=$?
  printf -- '--- %s: %d s\n' "$name" $((SECONDS - started))
  printf '%s %d %d\n' "$name" $((SECONDS - started)) "$status" >>"$logs/steps"
  # CI does not allow a step to be skipped.
  sed -n "s/^SKIP /$([ -n "${CI-}" ] && echo FAIL || echo SKIP) /p" "$logs/$name.log" >>"$logs/notes"
  [ "$status" = 0 ] && return
  if [ "$status" = 124 ] && [ -n "$deadline" ] && [ $SECONDS -ge "$deadline" ]; then
    echo "FAIL $name: BUDGET=$BUDGET ended before any test ran; the next run reuses what was built" >>"$logs/notes"
    return "$status"
  fi
  printf 'FAIL %s: %s\n' "$name" "$([ "$status" = 124 ] && echo "took too long" || echo "exit $status")" >>"$logs/notes"
  return "$status"
}

tests() { # NAME SECONDS ARGUMENTS…
  local name=$1 limit=$2 started=$SECONDS status
  shift 2
  printf '\n==> %s\n' "$name"
  limited "$name" "$limit" "$xtask" test --profile "$profile" --run "$run" ${CI:+--deny-skips} ${results:+--results "$results"} \
    $(runner_options) --out "$logs" "$@" 2>&1 | log_to "$logs/$name.log" &
  wait $!
  status=$?
  printf -- '--- %s: %d s\n' "$name" $((SECONDS - started))
  printf '%s %d %d\n' "$name" $((SECONDS - started)) "$status" >>"$logs/steps"
  [ "$status" = 0 ] || { [ "$status" = 1 ] && grep -qs '^FAIL ' "$logs/counts"; } || echo "FAIL $name: exit $status" >>"$logs/notes"
  return "$status"
}

finish() {
  local passed=0 failed=0 skipped=0 file
  printf '\n%-12s %8s\n' step seconds
  while read -r name seconds _; do
    printf '%-12s %8d\n' "$name" "$seconds"
  done <"$logs/steps"
  printf '%-12s %8d\n' "all, $state" $((SECONDS - began))
  for file in "$logs/counts" "$logs/notes"; do
    [ -e "$file" ] || continue
    [ "$file" = "$logs/counts" ] && read -r passed failed skipped <"$file"
    grep -E '^(FAIL|SKIP) ' "$file"
  done
  failed=$((failed + $(grep -c '^FAIL ' "$logs/notes")))
  skipped=$((skipped + $(grep -c '^SKIP ' "$logs/notes")))
  # Examples in documentation, which only cargo runs.
  passed=$((passed + $(awk '/^test result: ok/ { n += $4 } END { print n + 0 }' "$logs/doc.log" 2>/dev/null || echo 0)))
  local summary="$passed passed, $failed failed, $skipped skipped"
  printf '\n'
  if [ -n "${STEAD_SUMMARY-}" ]; then
    printf '%s\n' "$summary" >>"$STEAD_SUMMARY"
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
images() { make --old-file=build images IMAGES="base incus-node lxd-node debian-12 incus7-node"; }
# Compiles Kubernetes at a low priority beside everything else. Go's caches, in the user's home, outlive the clone.
long_images() {
  make --old-file=build images IMAGES="kubernetes-node pod lab" && build/stead image build examples/ha-registry/image.yaml
}
compile() { cargo test --locked --workspace --no-run --profile "$profile" --manifest-path "$1"; }
export -f leftovers images long_images compile
export logs profile

manifests=(--manifest-path Cargo.toml)
if is_root; then
  # Without arguments, tools/deps.sh installs every group.
  groups=()
  [ "$run" != quick ] || [ -n "${CI-}" ] || groups=(build run kernel test)
  step deps 600 tools/deps.sh "${groups[@]}" || finish
  tools/leftovers.sh --list | sort >"$logs/before"
else
  echo "test: without root, no packages are installed, and the test of a real cluster is skipped"
fi
export BUILD_FLAGS=--tests
step build "$compile_seconds" make build PROFILE="$profile" || finish
if [ "$binaries" != "$profile" ]; then
  step "$binaries" 7200 make build PROFILE="$binaries" BUILD_FLAGS= || finish
  export STEAD_TEST_BINARIES=$PWD/build
fi
readonly xtask=${CARGO_TARGET_DIR:-target}/$(rustc -vV | sed -n 's/^host: //p')/$profile/xtask

# Building images is mostly dpkg on one CPU, so it runs beside the compiler.
beside=()
if [ "$run" != quick ]; then
  step images 1500 bash -c images &
  beside+=($!)
  if [ "$run" != rest ]; then
    step long-images 2400 bash -c long_images &
    beside+=($!)
  fi
elif is_root; then
  step images 1500 make --old-file=build images IMAGES="incus-node debian-12" &
  beside+=($!)
fi
# Without Go, the tests that need helm are skipped.
step helm 1500 bash -c 'tools/test-input.sh helm || [ $? = 77 ]' &
beside+=($!)
step compile "$compile_seconds" bash -c 'compile Cargo.toml'
prepared=$?
# A failure of these steps is counted, but the tests still run.
if [ "$prepared$run" = 0quick ]; then
  step scriptlet "$compile_seconds" bash -c 'compile scriptlet/Cargo.toml' && manifests+=(--manifest-path scriptlet/Cargo.toml)
  step doc "$compile_seconds" cargo test --locked --workspace --doc --profile "$profile"
elif [ "$prepared$run" = 0rest ]; then
  step lint "$compile_seconds" tools/lint.sh
  step deny 900 tools/deny.sh
fi
for job in "${beside[@]}"; do
  wait "$job" || prepared=1
done
[ "$prepared" = 0 ] || finish
read -ra filters <<<"${ONLY-}"
PROFILE=$binaries tests tests "$test_seconds" "${manifests[@]}" "${filters[@]}"
deadline=
is_root && step leftovers 60 bash -c leftovers
finish
