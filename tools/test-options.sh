# shellcheck shell=bash
# Reads BUDGET, SHARD and PROFILE for the scripts that run tests, which source this file. A wrong value ends the script at once.

# The runner needs this many seconds to remove the clusters of the tests that it kills.
readonly clean_up_seconds=30
# The value of $SECONDS at which the tests must stop, if there is a budget.
deadline=
if [ -n "${BUDGET-}" ]; then
  if [[ ! $BUDGET =~ ^([1-9][0-9]{0,4})(s|m|min|h)$ ]]; then
    echo "test: BUDGET=$BUDGET is not a duration such as 90s, 40m or 5h" >&2
    exit 2
  fi
  case ${BASH_REMATCH[2]} in
    s) deadline=${BASH_REMATCH[1]} ;;
    m | min) deadline=$((BASH_REMATCH[1] * 60)) ;;
    h) deadline=$((BASH_REMATCH[1] * 3600)) ;;
  esac
  deadline=$((deadline - clean_up_seconds))
  if ((deadline <= 0)); then
    echo "test: BUDGET=$BUDGET is too short, because the last $clean_up_seconds s are kept for the clean-up" >&2
    exit 2
  fi
fi
if [ -n "${SHARD-}" ] && ! { [[ $SHARD =~ ^([1-9][0-9]{0,3})/([1-9][0-9]{0,3})$ ]] && ((BASH_REMATCH[1] <= BASH_REMATCH[2])); }; then
  echo "test: SHARD=$SHARD is not a part of a run, such as 2/5" >&2
  exit 2
fi

if [[ ! ${PROFILE:-ci} =~ ^(ci|release)$ ]]; then
  echo "test: PROFILE=$PROFILE is neither ci nor release" >&2
  exit 2
fi
if grep -qs '^<<<<<<<' tools/test-results.json; then
  echo "test: tools/test-results.json has a merge conflict; keep one side, and add the other with \`make test-report MERGE=FILE\`" >&2
  exit 2
fi

# Prints the seconds that are left of the budget, but at least 1 and at most LIMIT.
seconds_left() { # LIMIT
  local left=$((${deadline:-$SECONDS + $1} - SECONDS))
  echo $((left < 1 ? 1 : left > $1 ? $1 : left))
}

# Prints the runner's options for the rest of the budget and for the shard.
runner_options() {
  echo "${deadline:+--budget $(seconds_left 999999999)} ${SHARD:+--shard $SHARD}"
}
