# A bare-metal node: `base` with Debian's full kernel, which has all hardware drivers, NTP and an SSH server for
# `ssh_authorized_keys`. For devices that need firmware, add packages from the non-free-firmware component.
name: metal
extends: base.yaml
description: Debian 13 node for bare metal
base:
  debian:
    suite: trixie
    packages: [chrony, openssh-server]
kernel:
  package: linux-image-$ARCH
services:
  # Uses Debian's NTP pool. To add servers, put a file into /etc/chrony/sources.d.
  - {name: chronyd, command: [/usr/sbin/chronyd, -d]}
# Persistent data goes to the free space on the boot disk, or to a blank disk.
disks:
  - name: data
    match: {serial: data}
    filesystem: ext4
    label: stead-data
    mount: /var/lib/stead/data
