# A member of an LXD cluster in a pod: `stead pod run`, QEMU, and the node that runs in it.
name: pod-lxd
extends: pod.yaml
description: LXD in a pod, in a virtual machine of its own
carries: [lxd-node]
container:
  names: ["localhost/stead-pod-lxd:latest"]
