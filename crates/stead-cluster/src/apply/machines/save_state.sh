# shellcheck shell=sh
# Runs in a node that keeps its engine's state in memory. See save_state.rs.
# Every action can be repeated after an interruption.
set -eu
work=/var/tmp/stead-save-state
action=$1 daemon=$2 pid=$3
is_daemon() { case $(readlink "/proc/$pid/exe" 2>/dev/null) in */"$daemon") return 0 ;; *) return 1 ;; esac; }

case $action in
hold) # The node restarts a daemon that exits. Make that restart wait; the daemon's hooks must still work.
    mkdir -p "$work"
    chmod 700 "$work"
    if [ ! -s "$work/path" ]; then
        if is_daemon; then readlink "/proc/$pid/exe"; else PATH=/usr/libexec/incus:$PATH command -v "$daemon"; fi >"$work/path"
    fi
    path=$(cat "$work/path")
    touch "$work/hold" "$work/$daemon"
    mountpoint -q "$work/$daemon" || mount --bind "$path" "$work/$daemon"
    if ! mountpoint -q "$path"; then
        cat >"$work/wrapper" <<END
#!/bin/sh
case \${1:--} in -*)
    while [ -e $work/hold ]; do sleep 0.2; done
    mountpoint -q "$path" || exec "$path" "\$@"
esac
exec $work/$daemon "\$@"
END
        chmod 755 "$work/wrapper"
        mount --bind "$work/wrapper" "$path"
    fi
    ;;
stop) # SECONDS. SIGPWR also shuts the instances down. The database is consistent after SIGKILL, too.
    if is_daemon; then kill -s PWR "$pid"; fi
    deadline=$(($(date +%s) + $4))
    while is_daemon; do
        if [ "$(date +%s)" -ge "$deadline" ]; then kill -s KILL "$pid" || true; fi
        sleep 0.1
    done
    ;;
pack) # DIRECTORY LABEL BYTES. Writes a tar archive with one sparse file: the data disk.
    target=$work/root/${4##*/}
    mkdir -p "$target"
    # Not recursive, which leaves out mounted pools.
    mountpoint -q "$target" || mount --bind "$4" "$target"
    rm -f "$work/disk"
    truncate -s "$6" "$work/disk"
    mkfs.ext4 -q -E lazy_itable_init=1,lazy_journal_init=1 -L "$5" -d "$work/root" "$work/disk" >&2
    e2fsck -fn "$work/disk" >&2
    sync
    tar -C "$work" --format=gnu -cSf - disk
    rm "$work/disk"
    ;;
release) # Lets the daemon start again.
    if [ -s "$work/path" ] && mountpoint -q "$(cat "$work/path")"; then umount -l "$(cat "$work/path")"; fi
    rm -f "$work/hold" "$work/disk"
    ;;
esac
