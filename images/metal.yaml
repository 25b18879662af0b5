# A bare-metal node: `base` with Debian's full kernel, which has all hardware drivers. For devices that need firmware,
# add packages from the non-free-firmware component.
name: metal
extends: base.yaml
description: Debian 13 node for bare metal
kernel:
  package: linux-image-$ARCH
# Persistent data goes to the free space on the boot disk, or to a blank disk.
disks:
  - name: data
    match: {serial: data}
    filesystem: ext4
    label: stead-data
    mount: /var/lib/stead/data
