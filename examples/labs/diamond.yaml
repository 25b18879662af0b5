# Two equal-cost paths between two routers. Each connection uses one of them (ECMP).
#   stead net trace diamond node1 tester1 --connections 16
name: diamond
image: base
nodes: { node: 1, router: 4, tester: 1 }
networks:
  - { name: lan }
  - { name: inside, nodes: [node, router1] }
  - { name: outside, nodes: [router2, tester] }
links:
  - { between: [router1, router3], name: odd-in }
  - { between: [router3, router2], name: odd-out }
  - { between: [router1, router4], name: even-in }
  - { between: [router4, router2], name: even-out }
addresses: ["10.27.{net}.{index}/24", "fd27:0:0:{net}::{index}/64"]
engine: none
