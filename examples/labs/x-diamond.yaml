# Six routers. Each middle router is linked to all its neighbours, so other paths remain when a link is down.
name: x-diamond
image: base
nodes: { node: 1, router: 6, tester: 1 }
networks:
  - { name: lan }
  - { name: inside, nodes: [node, router1] }
  - { name: outside, nodes: [router2, tester] }
links:
  - { between: [router1, router3], name: in-odd }
  - { between: [router1, router4], name: in-even }
  - { between: [router3, router5], name: odd }
  - { between: [router4, router6], name: even }
  - { between: [router5, router2], name: odd-out }
  - { between: [router6, router2], name: even-out }
  - { between: [router3, router4], name: cross-in }
  - { between: [router5, router6], name: cross-out }
  - { between: [router3, router6], name: cross-odd }
  - { between: [router4, router5], name: cross-even }
addresses: ["10.28.{net}.{index}/24", "fd28:0:0:{net}::{index}/64"]
engine: none
