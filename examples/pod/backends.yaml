# The image, devices and capabilities of each backend. compose.yaml selects one with the variable BACKEND.
services:
  qemu:
    image: localhost/stead-pod
    devices: ["${KVM:-/dev/null}"]
  firecracker:
    image: localhost/stead-pod-firecracker
    command: [--backend, firecracker]
    devices: [/dev/kvm, /dev/net/tun]
    cap_add: [NET_ADMIN]
