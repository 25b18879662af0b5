# A bare-metal node: `base` with Debian's full kernel, which has all hardware drivers. For devices that need firmware,
# add packages from the non-free-firmware component.
name: metal
description: Debian 13 node for bare metal
base:
  debian:
    suite: trixie
    # e2fsprogs formats a blank data disk as ext4. kmod loads drivers for the machine's hardware.
    packages: [e2fsprogs, iproute2, iputils-ping, kmod, mount]
kernel:
  package: linux-image-amd64
# Persistent data goes to the free space on the boot disk, or to a blank disk.
disks:
  - name: data
    match: {serial: data}
    filesystem: ext4
    label: stead-data
    mount: /var/lib/stead/data
