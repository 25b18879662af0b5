# `base` with a minimal kernel for VMs. All drivers are built in, so it boots faster. Every layer except the kernel is
# shared with `base`.
name: base-minimal
description: Debian 13 node without an engine, on a minimal kernel
base:
  debian:
    suite: trixie
    packages: [e2fsprogs, iproute2, iputils-ping, kmod, mount]
kernel:
  build: minimal
