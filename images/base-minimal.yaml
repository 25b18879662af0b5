# `base` with a minimal kernel for VMs. All drivers are built in, so it boots faster. Every layer except the kernel is
# shared with `base`.
name: base-minimal
extends: base.yaml
description: Debian 13 node without an engine, on a minimal kernel
kernel:
  build: minimal
