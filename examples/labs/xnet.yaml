# The standard lab: nodes inside, testers outside, and two routers between them. Each connection takes one of the routers.
#   stead up examples/labs/xnet.yaml
#   stead net trace xnet node1 tester1 --connections 16
name: xnet
image: base
nodes: { node: 3, router: 2, tester: 1 }
networks:
  - { name: lan }                                 # the management network; no traffic is routed to it
  - { name: inside, nodes: [node, router] }
  - { name: outside, nodes: [router, tester] }
addresses: ["10.20.{net}.{index}/24", "fd20:0:0:{net}::{index}/64"]   # for every network without an explicit prefix
engine: none
