# A node without an engine: the smallest image that boots and runs the agent. stead-node handles networking, disks and
# services itself; the packages are for interactive use and for additional services.
name: base
description: Debian 13 node without an engine
base:
  debian:
    suite: trixie
    # e2fsprogs formats a blank data disk as ext4.
    packages: [e2fsprogs, iproute2, iputils-ping, kmod, mount]
kernel:
  package: linux-image-cloud-$ARCH
