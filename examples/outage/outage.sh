#!/bin/bash
# Cuts off the etcd leader, then powers off a worker, and prints how long requests failed each time.
set -euo pipefail
export LC_ALL=C
log=$(mktemp)
trap 'kill $(jobs -p) 2>/dev/null; rm -f "$log"' EXIT

on() { stead exec -T outage "$1" -- "${@:2}"; }
kube() { on "$control" kubectl --kubeconfig=/etc/kubernetes/admin.conf --request-timeout=2s "$@"; }
is_leader() {
  local pki=/etc/kubernetes/pki
  on "$1" etcdctl --cacert=$pki/etcd/ca.crt --cert=$pki/apiserver-etcd-client.crt --key=$pki/apiserver-etcd-client.key \
    --endpoints=https://127.0.0.1:2379 endpoint status -w fields |
    awk '/"MemberID"/ { own = $3 "" } /"Leader"/ { leader = $3 "" } END { exit !(own != "" && own == leader) }'
}
is_ready() { [[ $(kube get node "$1" -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}') == "$2" ]]; }
both_pods_answer() { (($(tail -n 25 "$log" | grep -o 'web-.*' | sort -u | wc -l) == 2)); }
requests_succeed() { (($(tail -n 25 "$log" | grep -c web-) == 25)); }

# Repeats a command until it succeeds, for up to five minutes.
await() {
  local deadline=$((SECONDS + 300))
  until "$@" >/dev/null 2>&1; do
    ((SECONDS < deadline)) || { echo "timed out: $*" >&2; exit 1; }
    sleep 0.5
  done
}

# Sends up to five requests per second, and logs the time and the answer of each.
traffic() {
  while sleep 0.2; do
    echo "$EPOCHREALTIME $(curl -fs --noproxy '*' --max-time 1 http://10.88.0.200/ || echo failed)"
  done >>"$log"
}

# Waits until Kubernetes has noticed that a node is gone and requests succeed. Then prints the time from the first
# failed request to the next request after the last failed one.
report() {
  await is_ready "$1" Unknown
  await requests_succeed
  awk -v what="$2" '
    $2 == "failed" { if (!failed++) first = $1; last = NR }
    failed && NR == last + 1 { end = $1 }
    END { printf "%s: %d of %d requests failed, for %.1f s\n", what, failed, NR, end - first }' "$log"
}

traffic &
await both_pods_answer
await requests_succeed

for node in node1 node2 node3; do
  if is_leader $node; then leader=$node; else control=$node; fi
done
: >"$log"
stead net partition outage "${leader:?etcd has no leader}"
SECONDS=0
await kube annotate --overwrite service web "checked=$EPOCHSECONDS"
echo "the API accepted a write after $SECONDS s"
report "$leader" "etcd leader cut off"
stead net heal outage
await is_ready "$leader" True
await requests_succeed

: >"$log"
stead stop outage node5 --kill
report node5 "worker powered off"
stead start outage node5
await both_pods_answer
echo "both workers answer again"
