#!/bin/bash
# The floor for many small nodes: floor-namespaces.sh COUNT starts COUNT sleeping processes, each in the namespaces of a
# node and with a veth on one bridge. It then prints "ready", and ends them all when its stdin is closed.
set -euo pipefail

[ $$ = 1 ] || exec unshare --net --pid --fork --kill-child --mount-proc -- "$0" "$@"

pids=()
for ((n = 0; n < ${1:?usage: floor-namespaces.sh COUNT}; n++)); do
  unshare --mount --net --uts --ipc --cgroup --pid --fork sleep infinity &
  pids+=($!)
done
ip link add lan up type bridge
for pid in "${pids[@]}"; do
  while [ "/proc/$pid/ns/net" -ef /proc/1/ns/net ]; do sleep 0.01; done
  echo "link add v$pid master lan up type veth peer eth0 netns $pid"
done | ip -batch -
echo ready
cat
