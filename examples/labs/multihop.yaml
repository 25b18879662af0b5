# Three routers in a row, with a smaller MTU on the middle link. Use it to test traceroute and path MTU discovery.
name: multihop
image: base
nodes: { node: 1, router: 3, tester: 1 }
networks:
  - { name: lan }
  - { name: inside, nodes: [node, router1] }
  - { name: outside, nodes: [router3, tester] }
links:
  - { between: [router1, router2], name: first }
  - { between: [router2, router3], name: second, mtu: 1400 }
addresses: ["10.24.{net}.{index}/24", "fd24:0:0:{net}::{index}/64"]
engine: none
