# Nodes with spare networks that have no addresses, for software that assigns its own (Multus, NSM).
name: multilan
image: base
nodes: { node: 2, router: 1, tester: 1 }
networks:
  - { name: lan, ipv4: 10.29.0.0/24, ipv6: "fd29::/64" }
  - { name: inside, ipv4: 10.29.1.0/24, ipv6: "fd29:0:0:1::/64", nodes: [node, router] }
  - { name: outside, ipv4: 10.29.2.0/24, ipv6: "fd29:0:0:2::/64", nodes: [router, tester] }
  - { name: extra1, nodes: [node] }
  - { name: extra2, nodes: [node] }
  - { name: extra3, nodes: [node] }
engine: none
