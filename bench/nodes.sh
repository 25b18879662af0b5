#!/bin/bash
# Bare nodes for the floors, and for tests: namespaces of their own on one bridge, with an image's root, in which a command
# runs as PID 1.
#
#   nodes.sh TREE NAME ADDRESS STATE COMMAND...   the inside of one; STATE: a directory for an engine's state, or ''
#
# Sourced, it has what makes them. Everything is named floor-$$ and removed when the script ends. Needs root.
set -euo pipefail

inside() { # TREE NAME ADDRESS STATE COMMAND...
    local tree=$1 name=$2 address=$3 state=$4 root directory device options controllers
    shift 4
    mount --make-rprivate /
    root=/tmp
    mount -t tmpfs floor "$root"
    mkdir "$root/upper" "$root/work" "$root/root"
    mount -t overlay -o "lowerdir=$tree,upperdir=$root/upper,workdir=$root/work" overlay "$root/root"
    cd "$root/root"
    mount -t proc proc proc
    mount -t sysfs sysfs sys
    mount -t tmpfs dev dev
    for device in null zero full random urandom tty; do
        : >"dev/$device"
        mount --bind "/dev/$device" "dev/$device"
    done
    mkdir -p dev/pts dev/shm
    mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        mount -t cgroup2 cgroup2 sys/fs/cgroup
    else
        mount -t tmpfs cgroup sys/fs/cgroup
        while IFS=: read -r _ controllers _; do
            case $controllers in
            '') continue ;;
            name=*) directory=${controllers#name=} options=none,$controllers ;;
            *) directory=$controllers options=$controllers ;;
            esac
            mkdir "sys/fs/cgroup/$directory"
            mount -t cgroup -o "$options" cgroup "sys/fs/cgroup/$directory"
        done </proc/self/cgroup
    fi
    mkdir -p var/lib/incus var/lib/lxd var/log/incus var/log/lxd mnt
    for directory in run tmp; do mount -t tmpfs tmpfs "$directory"; done
    for directory in var/lib/incus var/lib/lxd; do
        if [ "$state" ]; then mount --bind "$state" "$directory"; else mount -t tmpfs tmpfs "$directory"; fi
    done
    echo "root:1000000:1000000000" >etc/subuid
    cp etc/subuid etc/subgid
    pivot_root . mnt
    umount -l /mnt
    hostname "$name"
    ip link set lo up
    ip link set eth0 up
    ip address replace "$address/24" dev eth0
    exec "$@"
}
if [ "${BASH_SOURCE[0]}" = "$0" ]; then inside "$@"; fi

id=floor-$$
pids=()
states=()

clean_up() {
    local status=$? pid n try left directory
    trap - EXIT INT TERM
    for pid in "${pids[@]}"; do kill -KILL "$pid" 2>/dev/null || :; done
    for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || :; done
    for n in "${!nodes[@]}"; do ip netns delete "$id-$n" 2>/dev/null || :; done
    ip netns delete "$id" 2>/dev/null || :
    for ((try = 0; try < 100; try++)); do # a cgroup is busy until its last process is reaped
        left=0
        for directory in /sys/fs/cgroup/"$id"-* /sys/fs/cgroup/*/"$id"-*; do
            [ -d "$directory" ] || continue
            find "$directory" -depth -type d -exec rmdir {} + 2>/dev/null || left=1
        done
        [ $left = 0 ] && break
        sleep 0.05
    done
    exit "$status"
}

make_nodes() { # ADDRESS...: their networks and cgroups
    local n directory list
    nodes=("$@")
    trap clean_up EXIT
    trap 'exit 130' INT TERM
    ip netns add "$id"
    ip -n "$id" link add br0 type bridge
    ip -n "$id" link set br0 up
    for n in "${!nodes[@]}"; do
        ip netns add "$id-$n"
        ip -n "$id" link add "port$n" type veth peer name eth0 netns "$id-$n"
        ip -n "$id" link set "port$n" master br0 up
        for directory in /sys/fs/cgroup /sys/fs/cgroup/*; do
            [ -e "$directory/cgroup.procs" ] && mkdir "$directory/$id-$n"
            # A version 1 cpuset accepts no process before it has CPUs and memory nodes.
            for list in cpuset.cpus cpuset.mems; do
                [ -e "$directory/$list" ] && [ "$directory" != /sys/fs/cgroup ] &&
                    cat "$directory/$list" >"$directory/$id-$n/$list"
            done
        done || :
    done
}

start_node() { # TREE NUMBER COMMAND...: its first process is then the child of pids[NUMBER]; keeps its state in states[NUMBER]
    local tree=$1 n=$2
    shift 2
    (
        for directory in /sys/fs/cgroup /sys/fs/cgroup/*; do
            [ -e "$directory/$id-$n/cgroup.procs" ] && echo $BASHPID >"$directory/$id-$n/cgroup.procs"
        done
        exec ip netns exec "$id-$n" unshare --mount --pid --uts --ipc --cgroup --fork --kill-child \
            "${BASH_SOURCE[0]}" "$tree" "node$((n + 1))" "${nodes[n]}" "${states[n]-}" "$@"
    ) >/dev/null 2>&1 &
    pids[n]=$!
}

# For sleeping without a fork: nothing is ever written here.
exec {never}<> <(:)
nap() {
    ((SECONDS < 300)) || { echo "floor: still waiting in ${FUNCNAME[*]:1} after $SECONDS s" >&2; exit 1; }
    read -r -t 0.002 -u "$never" || :
}

print_since() { # EPOCHREALTIME: the seconds since then
    # Both have six decimals: compute in whole microseconds, then print seconds.
    local now=${2-$EPOCHREALTIME}
    local took=$((${now/./} - ${1/./}))
    printf '%d.%03d\n' $((took / 1000000)) $((took / 1000 % 1000))
}
