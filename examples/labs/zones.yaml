# Three zones behind one router, each on its own network.
name: zones
image: base
nodes: { alpha: 1, beta: 1, gamma: 1, router: 1, tester: 1 }
networks:
  - { name: lan }
  - { name: alpha, nodes: [alpha, router] }
  - { name: beta, nodes: [beta, router] }
  - { name: gamma, nodes: [gamma, router] }
  - { name: outside, nodes: [router, tester] }
addresses: ["10.25.{net}.{index}/24", "fd25:0:0:{net}::{index}/64"]
engine: none
