# Asymmetric routing: replies pass through a tester, which can inspect or modify them.
name: evil-tester
image: base
nodes: { node: 1, router: 1, evil: 1, tester: 1 }
roles:
  evil: { forwards: true, first: 231 }
  node: { routes: [{ to: outside, via: router1 }] }
  tester: { routes: [{ to: inside, via: evil1 }] }      # both paths have equal cost, so without these routes ECMP would use both
networks:
  - { name: lan }
  - { name: inside, nodes: [node, router, evil] }
  - { name: outside, nodes: [router, evil, tester] }
addresses: ["10.26.{net}.{index}/24", "fd26:0:0:{net}::{index}/64"]
engine: none
