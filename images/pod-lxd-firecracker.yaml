# The LXD pod image with Firecracker.
name: pod-lxd-firecracker
extends: pod-firecracker.yaml
description: LXD in a pod, in Firecracker or QEMU
carries: [lxd-node]
container:
  names: ["localhost/stead-pod-lxd-firecracker:latest"]
