#!/bin/sh
# Replaces the Kubernetes binaries from `kubernetes.from` on a running node, and the CNI plugins, whose NAME starts with
# "cni.". `stead up` calls this script.
#
#   boot NAME:RELEASE:SHA256...   reapply earlier replacements; the arguments are the binaries that the node should run
#   status                        print "NAME SHA256" for each binary, or "NAME pending" during a replacement
#   install NAME SHA256           mount the binary from stdin over the current one
#   stop PID                      end a component's process, so that the node restarts it
#   commit NAME SHA256            keep the installed binary, also after a reboot
#   revert NAME                   return to the binary from before `install`
#
# Replacements are bind mounts, so they never outlast a boot with a newer layer, even on a persistent root filesystem.
set -eu

layer=/usr/lib/stead/own-binaries
kept=/var/lib/kubernetes/own-binaries
state=/run/stead/own-binaries

target() {
    case $1 in
    cni.*) echo "/opt/cni/bin/${1#cni.}" ;;
    *) echo "/usr/bin/$1" ;;
    esac
}

checksum() {
    sha256sum <"$1" | cut -d ' ' -f 1
}

record() {
    echo "$1 $2" >"$state/.$1"
    mv "$state/.$1" "$state/$1"
}

# Unmounts lazily, because the old process still runs the file.
unmount() {
    while mountpoint -q "$(target "$1")"; do
        umount --lazy "$(target "$1")"
    done
}

# Selects the committed replacement, or else the binary in the layer.
restore() {
    unmount "$1"
    rm -f "$kept/$1.new" "$kept/$1.part"
    if [ -f "$kept/$1" ]; then
        mount --bind "$kept/$1" "$(target "$1")"
        record "$1" "$(checksum "$kept/$1")"
    else
        record "$1" "$(cat "$layer/$1.sha256")"
    fi
}

command=$1
shift
case $command in
boot)
    mkdir -p "$kept" "$state"
    for file in "$kept"/*; do
        case " $*" in
        *" ${file##*/}:"*) ;;
        *) rm -f "$file" ;;
        esac
    done
    for binary; do
        name=${binary%%:*}
        if [ "${binary##*:}" = "$(cat "$layer/$name.sha256")" ]; then
            rm -f "$kept/$name"
        fi
        restore "$name"
    done
    touch "$state/.booted"
    ;;
status)
    [ -e "$state/.booted" ]
    find "$state" -type f ! -name '.*' -exec cat {} +
    ;;
install)
    # A new file, because the process of an interrupted installation may still be writing to the old one.
    rm -f "$kept/$1.part"
    cat >"$kept/$1.part"
    if [ "$(checksum "$kept/$1.part")" != "$2" ]; then
        rm -f "$kept/$1.part"
        echo "the upload is incomplete or damaged" >&2
        exit 1
    fi
    chmod 755 "$kept/$1.part"
    record "$1" pending
    unmount "$1"
    mv "$kept/$1.part" "$kept/$1.new"
    mount --bind "$kept/$1.new" "$(target "$1")"
    ;;
stop)
    kill -TERM "$1" 2>/dev/null || exit 0
    for _ in $(seq 100); do
        kill -0 "$1" 2>/dev/null || exit 0
        sleep 0.1
    done
    kill -KILL "$1" 2>/dev/null || true
    ;;
commit)
    sync "$kept/$1.new"
    mv "$kept/$1.new" "$kept/$1"
    sync "$kept"
    record "$1" "$2"
    ;;
revert)
    restore "$1"
    ;;
*)
    echo "unknown command $command" >&2
    exit 2
    ;;
esac
