# A bond of two links, with two VLANs on top. The nodes are VMs, because the host kernel may not support bonds and VLANs.
name: tagged
image: base
nodes: 2
machine: { backend: qemu, cpus: 1, memory: 256MiB }
networks:
  - { name: lan }
  - { name: left }
  - { name: right }
  - { name: both, over: [left, right] }
  - { name: blue, over: both, vlan: 10 }
  - { name: green, over: both, vlan: 20 }
addresses: ["10.30.{net}.{index}/24", "fd30:0:0:{net}::{index}/64"]
engine: none
