# `incus-full` with ZFS. The build compiles the kernel modules, because their license keeps Debian from shipping them.
# Check that license before you distribute the image.
name: incus-zfs
extends: incus-full.yaml
description: Debian 13 node with Incus 6, ZFS, LVM, Ceph, OVN and VMs
base:
  debian:
    components: [main, contrib]
    packages: [zfsutils-linux]
kernel:
  dkms: [zfs-dkms]
files:
  # ZFS partitions a whole disk, and then waits for the path of the disk followed by `-part1`.
  - path: /etc/udev/rules.d/61-by-serial.rules
    contents: |
      SUBSYSTEM=="block", ENV{DEVTYPE}=="partition", ATTRS{serial}=="?*", SYMLINK+="disk/by-serial/$attr{serial}-part%n"
