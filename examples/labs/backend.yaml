# The nodes share a private backend network. Other machines only reach them through the frontend network.
name: backend
image: base
nodes: { node: 2, router: 1, tester: 1 }
networks:
  - { name: lan }
  - { name: backend, nodes: [node] }
  - { name: front, nodes: [node, router] }
  - { name: outside, nodes: [router, tester] }
addresses: ["10.21.{net}.{index}/24", "fd21:0:0:{net}::{index}/64"]
engine: none
