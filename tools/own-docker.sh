#!/usr/bin/env bash
# Runs a command with a Docker engine of its own, for the comparisons with Docker. The engine and the command share new network,
# mount and process namespaces, so nothing reaches the host's engine or network. Needs root.
#
#   tools/own-docker.sh DIRECTORY COMMAND…
#
# DIRECTORY must be empty. It gets the engine's files, its log, and its socket `sock`.
set -euo pipefail

if [ $$ != 1 ]; then
  PATH=$("$(dirname "$0")/test-input.sh" docker)/usr/bin:$(dirname "$("$(dirname "$0")/test-input.sh" docker-compose)"):$PATH
  export OWN_CGROUP=stead-docker-$$
  trap 'find /sys/fs/cgroup -depth -type d \( -name "$OWN_CGROUP" -o -path "*/$OWN_CGROUP/*" \) -delete' EXIT
  unshare --net --mount --pid --mount-proc --kill-child "$0" "$@"
  exit
fi

readonly directory=${1:?usage: tools/own-docker.sh DIRECTORY COMMAND…}
shift
# The engine and containerd write to these directories whatever their options say.
mount -t tmpfs own /run
mkdir "$directory"/{etc,opt}{,.work}
for place in etc opt; do
  mount -t overlay own -o "lowerdir=/$place,upperdir=$directory/$place,workdir=$directory/$place.work" "/$place"
done
ip link set lo up
echo '{}' >"$directory/daemon.json"
export DOCKER_HOST=unix://$directory/sock DOCKER_CONFIG=$directory/client
dockerd --config-file "$directory/daemon.json" --data-root "$directory/data" --host "$DOCKER_HOST" \
  --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent "/$OWN_CGROUP" >"$directory/log" 2>&1 </dev/null &
if ! timeout 60 sh -c 'until docker version >/dev/null 2>&1; do sleep 0.1; done'; then
  tail "$directory/log" >&2
  exit 1
fi
"$@"
