#!/bin/sh
# A disk mapper for Stead's OpenNebula driver. It exposes a single-file sparse VMDK image as a raw file.
#
#   vmdk-mapper map IMAGE DIRECTORY ro|rw    prints the path of the raw file
#   vmdk-mapper unmap IMAGE DIRECTORY        undoes that, even if it did not finish
set -eu
image=$2 directory=$3
raw=$directory/raw pidfile=$directory/pid

bytes() { od -A n -t x1 -j "$1" -N "$2" "$image" | tr -d ' '; }
# QEMU's option syntax escapes a comma by doubling it.
escape() { printf %s "$1" | sed 's/,/,,/g'; }

case $1 in
  map)
    # Without the sparse header, or with a capacity of zero, QEMU opens whichever files the image's descriptor names.
    if [ "$(bytes 0 4)" != 4b444d56 ] || [ "$(bytes 12 8)" = 0000000000000000 ]; then
      echo "$image is not a single-file sparse VMDK image" >&2
      exit 1
    fi
    if [ "$4" = ro ]; then read_only=on writable=off; else read_only=off writable=on; fi
    : >"$raw"
    # An empty `backing` keeps QEMU from opening a parent image.
    qemu-storage-daemon --daemonize --pidfile "$pidfile" \
      --blockdev "driver=file,node-name=file,read-only=$read_only,filename=$(escape "$image")" \
      --blockdev "driver=vmdk,node-name=disk,file=file,backing=,read-only=$read_only" \
      --export "type=fuse,id=raw,node-name=disk,writable=$writable,mountpoint=$(escape "$raw")"
    echo "$raw"
    ;;
  unmap)
    pid=$(cat "$pidfile" 2>/dev/null || true)
    # The process ID may have been reused, so check the command line.
    is_daemon() { [ -n "$pid" ] && grep -qsF "$pidfile" "/proc/$pid/cmdline"; }
    if is_daemon; then kill "$pid"; fi
    while is_daemon; do sleep 0.05; done
    umount "$raw" 2>/dev/null || true
    rm -f "$raw" "$pidfile"
    ;;
  *)
    echo "unknown command $1; expected map or unmap" >&2
    exit 2
    ;;
esac
