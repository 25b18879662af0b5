# `base` with a kernel that has everything Incus, LXD and Kubernetes need built in. Other recipes can reuse the kernel
# with `kernel: {image: base-full}`.
name: base-full
extends: base.yaml
description: Debian 13 node without an engine, on a kernel that supports all engines
kernel:
  build: full
