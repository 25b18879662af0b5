# The pod image with Firecracker, which Debian does not package. The build downloads the upstream release for x86-64.
name: pod-firecracker
extends: pod.yaml
description: Incus in a pod, in Firecracker or QEMU
programs:
  - url: https://github.com/firecracker-microvm/firecracker/releases/download/v1.16.1/firecracker-v1.16.1-x86_64.tgz
    sha256: 382a02a869e4d6d5cb14c40577f9545e8458021ea8b0b2d3fc10ec14d9c242e6
    members: [{path: release-v1.16.1-x86_64/firecracker-v1.16.1-x86_64, name: firecracker}]
container:
  names: ["localhost/stead-pod-firecracker:latest"]
