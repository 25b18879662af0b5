# A node that runs LXD 5.0 (Debian 12).
name: lxd-node
description: Debian 12 node with LXD 5.0
engine: lxd
base:
  debian:
    suite: bookworm
    packages:
      - lxd
      - lxd-client
      # LXD runs these programs.
      - apparmor
      - attr
      - btrfs-progs
      - dnsmasq-base
      - e2fsprogs
      - iproute2
      - kmod
      - mount
      - nftables
      - rsync
      - squashfs-tools
      - tar
      - uidmap
      - xfsprogs
      - xz-utils
      - zstd
      # For interactive use.
      - iputils-ping
kernel:
  package: linux-image-cloud-$ARCH

# See incus-node.yaml.
sysctl:
  fs.aio-max-nr: 524288
  fs.inotify.max_queued_events: 1048576
  fs.inotify.max_user_instances: 1048576
  fs.inotify.max_user_watches: 1048576
  kernel.dmesg_restrict: 1
  kernel.keys.maxbytes: 2000000
  kernel.keys.maxkeys: 2000
  net.core.bpf_jit_limit: 1000000000
  net.ipv4.neigh.default.gc_thresh3: 8192
  net.ipv6.neigh.default.gc_thresh3: 8192
  vm.max_map_count: 262144

files:
  # The ID ranges for unprivileged containers.
  - {path: /etc/subuid, contents: "root:1000000:1000000000\n"}
  - {path: /etc/subgid, contents: "root:1000000:1000000000\n"}
  - {path: /var/log/lxd, directory: true, mode: "0700"}

services:
  - name: lxd
    command: [/usr/bin/lxd, --group, lxd, --logfile, /var/log/lxd/lxd.log]
    ready:
      unix_socket: /var/lib/lxd/unix.socket
    # SIGPWR also stops the instances cleanly; SIGTERM would leave them running without their daemon.
    stop_signal: PWR
    stop_timeout_s: 60
    stop_main_only: true
    nofile: 1048576

disks:
  - name: data
    match: {serial: data}
    filesystem: ext4
    label: stead-data
    mount: /var/lib/stead/data
    binds:
      lxd: /var/lib/lxd
