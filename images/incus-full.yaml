# `incus-node` with LVM, a Ceph client, OVN and virtual machines.
name: incus-full
extends: incus-node.yaml
description: Debian 13 node with Incus 6, LVM, Ceph, OVN and VMs
base:
  debian:
    packages:
      - ceph-common
      - lvm2
      - thin-provisioning-tools
      - ovn-host
      # LVM, Ceph and ZFS wait for udev to announce their block devices.
      - udev
      - systemd-standalone-sysusers
      # Virtual machines.
      - incus
      - genisoimage
      - qemu-utils
      - "ovmf [amd64]"
      - "qemu-efi-aarch64 [arm64]"
      - qemu-system-modules-spice

files:
  # Stead and the engine configure the network interfaces, so udev must not change their names or MAC addresses.
  - {path: /etc/udev/rules.d/80-net-setup-link.rules, symlink: /dev/null}
  - {path: /etc/udev/rules.d/75-net-description.rules, symlink: /dev/null}
  # A power cut can leak blocks of a thin pool. Without this option, the check refuses the pool instead of freeing them.
  - path: /etc/lvm/lvmlocal.conf
    contents: |
      global { thin_check_options = ["-q", "--clear-needs-check-flag"] }
  - path: /usr/local/sbin/stead-ovsdb
    mode: "0755"
    contents: |
      #!/bin/sh -e
      # Runs the database of Open vSwitch, and creates it at the first start.
      database=/var/lib/openvswitch/conf.db
      mkdir -p /run/openvswitch /run/ovn
      [ -s $database ] || ovsdb-tool create $database
      [ "$(ovsdb-tool needs-conversion $database)" = no ] || ovsdb-tool convert $database
      exec ovsdb-server $database --remote=punix:/run/openvswitch/db.sock --pidfile -vsyslog:off

services:
  - name: udevd
    # A namespace node has no devices of its own, and must not act on the host's.
    command:
      - /bin/sh
      - -c
      - |
        grep -qz ^container= /proc/1/environ && exec sleep infinity
        (until [ -S /run/udev/control ]; do sleep 1; done; udevadm trigger --subsystem-match=block --action=add) &
        exec /usr/lib/systemd/systemd-udevd
  - name: ovsdb
    command: [/usr/local/sbin/stead-ovsdb]
    ready: {unix_socket: /run/openvswitch/db.sock}
  - name: ovs-vswitchd
    command:
      - /bin/sh
      - -ec
      - |
        ovs-vsctl --no-wait init -- set open_vswitch . external_ids:system-id="$(uname -n)"
        exec ovs-vswitchd --pidfile -vsyslog:off
    after: [ovsdb]
    ready: {path: /run/openvswitch/ovs-vswitchd.pid}
  # Does nothing until `external_ids:ovn-remote` is set.
  - name: ovn-controller
    command: [/usr/bin/ovn-controller, "unix:/run/openvswitch/db.sock", --pidfile, "-vsyslog:off"]
    after: [ovs-vswitchd]

disks:
  - name: data
    match: {serial: data}
    filesystem: ext4
    label: stead-data
    mount: /var/lib/stead/data
    binds:
      incus: /var/lib/incus
      openvswitch: /var/lib/openvswitch
