#!/bin/bash
# The floor for `stead up`: incusd in bare namespaces on one bridge, formed into a cluster by hand. Prints the seconds
# from the first process to all members ONLINE.
#
#   [STATE=DIRECTORY] floor-incus.sh TREE [NODES]
#
# TREE is a Debian root with incus-base, NODES how many, 3 when absent. With an empty DIRECTORY, where the daemons then keep
# their state, each is restarted, one after the other, and only the seconds for that are printed.
#
# No step waits longer than necessary: the first daemon initialises once it answers; each other one joins once it
# answers and the one before it has joined (the engine accepts one join at a time). Requests go to the daemons' own
# sockets by curl, since the stock client takes 60 ms a call. Waiting forks no process.
set -euo pipefail
. "$(dirname "$(realpath "$0")")/nodes.sh"

tree=$(realpath "${1:?usage: floor-incus.sh TREE [NODES]}")
count=${2:-3}
addresses=()
kept=${STATE:+$(realpath "$STATE")}
for ((n = 0; n < count; n++)); do
    addresses+=("10.123.0.$((n + 1))")
    if [ "$kept" ]; then mkdir "$kept/$n" && states[n]=$kept/$n; fi
done
make_nodes "${addresses[@]}"

start_daemon() { start_node "$tree" "$1" /usr/libexec/incus/incusd --logfile /var/log/incus/incusd.log; } # NODE
start=$EPOCHREALTIME
for n in "${!nodes[@]}"; do start_daemon "$n"; done

state=()
wait_for() { # NODE: until its daemon answers; its directory is then in state[NODE]
    local child=
    # The data has no line end, so `read` fails but has read it.
    until [ "$child" ]; do
        nap
        read -r child <"/proc/${pids[$1]}/task/${pids[$1]}/children" || :
    done
    state[$1]=/proc/${child%% *}/root/var/lib/incus
    # Until the node has changed its root, this path leads to the daemon of the host.
    until [ ! "/proc/${child%% *}/root" -ef / ] && [ -S "${state[$1]}/unix.socket" ]; do nap; done
}
ask() { # NODE METHOD PATH [BODY]
    local answer
    answer=$(curl --max-time 120 --silent --show-error --unix-socket "${state[$1]}/unix.socket" --request "$2" \
        ${4:+--json "$4"} "http://incus$3")
    case $answer in *'"type":"error"'*) printf 'floor: %s %s: %s\n' "$2" "$3" "$answer" >&2; exit 1 ;; esac
    printf '%s' "$answer"
}
done_with() { # NODE ANSWER: waits for the operation that this answer names
    local operation
    operation=$(jq -r .operation <<<"$2")
    case $(ask "$1" GET "$operation/wait") in *'"err":""'*) ;; *) echo "floor: $operation failed" >&2; exit 1 ;; esac
}

wait_for 0
ask 0 PUT /1.0 "{\"config\":{\"core.https_address\":\"${nodes[0]}:8443\"}}" >/dev/null
ask 0 POST /1.0/storage-pools '{"name":"default","driver":"dir"}' >/dev/null
ask 0 PUT /1.0/profiles/default '{"devices":{"root":{"type":"disk","path":"/","pool":"default"},"eth0":{"type":"nic","nictype":"bridged","parent":"br0","name":"eth0"}}}' >/dev/null
done_with 0 "$(ask 0 PUT /1.0/cluster '{"server_name":"node1","enabled":true}')"
certificate=$(jq -Rs . <"${state[0]}/cluster.crt")
for ((n = 1; n < count; n++)); do
    name=node$((n + 1))
    token=$(ask 0 POST /1.0/cluster/members "{\"server_name\":\"$name\"}" |
        jq -r '.metadata.metadata | {server_name: .serverName, fingerprint, addresses, secret, expires_at: .expiresAt} | @base64')
    wait_for "$n"
    done_with "$n" "$(ask "$n" PUT /1.0/cluster "{\"server_name\":\"$name\",\"enabled\":true,\"server_address\":\"${nodes[n]}:8443\",\"cluster_address\":\"${nodes[0]}:8443\",\"cluster_certificate\":$certificate,\"cluster_token\":\"$token\"}")"
done
all_online() { # NODE: waits until it says so
    while [ "$(ask "$1" GET '/1.0/cluster/members?recursion=1' | jq '[.metadata[] | select(.status == "Online")] | length')" != "$count" ]; do nap; done
}
all_online 0
if [ "$kept" ]; then
    start=$EPOCHREALTIME
    # The first leads the database: it hands the lead over once.
    for ((n = count - 1; n >= 0; n--)); do
        read -r child <"/proc/${pids[n]}/task/${pids[n]}/children" || :
        kill -PWR "${child%% *}"
        # Not `kill -0`, which succeeds for a zombie. Bash sometimes misses an exit until it next waits for a child.
        while [ -e "/proc/${pids[n]}/exe" ]; do nap; done
        wait "${pids[n]}" || :
        rm -f "$kept/$n/unix.socket"
        start_daemon "$n"
        wait_for "$n"
        all_online "$n"
    done
fi
print_since "$start"
