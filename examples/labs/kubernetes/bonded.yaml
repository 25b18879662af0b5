# Two VMs with Intel NICs. Kubernetes runs on one VLAN of a bond, and pods can have a second interface on another.
#   stead up examples/labs/kubernetes/bonded.yaml
#   stead fault bonded --link node2:left --down
#   stead net connect bonded node1 service/web
name: bonded
image: kubernetes-metal                           # its kernel has the driver
nodes: 2
machine: { backend: qemu, cpus: 2, memory: 2GiB, nic_model: e1000e }
networks:
  - { name: lan }
  - { name: left }
  - { name: right }
  - { name: both, over: [left, right] }
  - { name: cluster, over: both, vlan: 10, engine: true }
  - { name: storage, over: both, vlan: 20 }
addresses: ["10.35.{net}.{index}/24", "fd35:0:0:{net}::{index}/64"]
kubernetes:
  manifests: [manifests/web.yaml]
