# A node that runs Incus 6 (Debian 13).
name: incus-node
description: Debian 13 node with Incus 6
engine: incus
base:
  debian:
    suite: trixie
    packages:
      - incus-base
      - incus-client
      # Incus runs these programs.
      - apparmor
      - attr
      - btrfs-progs
      - dnsmasq-base
      - e2fsprogs
      - iproute2
      - kmod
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

# The production settings that Incus recommends. On a namespace machine most of these belong to the host and are not
# changed.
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
  - {path: /var/log/incus, directory: true, mode: "0700"}

services:
  - name: incusd
    command: [/usr/libexec/incus/incusd, --group, incus-admin, --logfile, /var/log/incus/incus.log]
    environment:
      # Matches Debian's /etc/default/incus.
      PATH: /usr/libexec/incus:/usr/sbin:/usr/bin:/sbin:/bin
      # Do not download the instance types of public clouds at every start and once a day.
      INCUS_SKIP_INSTANCE_TYPES: "true"
    ready:
      unix_socket: /var/lib/incus/unix.socket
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
      incus: /var/lib/incus
