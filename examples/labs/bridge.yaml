# Nodes and testers share one Ethernet segment. One link becomes slow after ten seconds.
name: bridge
image: base
nodes: { node: 2, tester: 1 }
networks:
  - { name: lan }
  - { name: ether }
addresses: ["10.22.{net}.{index}/24", "fd22:0:0:{net}::{index}/64"]
faults:
  - { link: "tester1:ether", at: 10s, for: 30s, delay: 20ms, jitter: 5ms, loss: 1% }
engine: none
