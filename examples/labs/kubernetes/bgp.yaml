# MetalLB announces Services to two routers by BGP. Each router spreads the connections over the three nodes.
#   stead up examples/labs/kubernetes/bgp.yaml
#   stead exec bgp router1 -- birdc show route
#   stead net connect bgp tester1 service/web-local --hold 60s
#   stead fault bgp --node node3 --power-cut
name: bgp
image: kubernetes-node
nodes: { node: 3, router: 2, tester: 1 }
roles:
  router:
    image: lab
    overlays: [{ path: overlays/bird, portable_modes: true }]
    services: [{ name: bird, command: [sh, -c, "mkdir -p /run/bird && exec bird -f"] }]
  tester: { image: lab, routes: [{ to: default, via: router }] }
networks:
  - { name: lan }
  - { name: inside, nodes: [node, router] }
  - { name: outside, nodes: [router, tester] }
addresses: ["10.32.{net}.{index}/24", "fd32:0:0:{net}::{index}/64"]
kubernetes:
  load_balancer_cidrs: []                         # turns the built-in load balancer off
  nodes: { node1: { taints: [] } }                # the control plane announces Services too
  images: [{ recipe: recipes/metallb.yaml }]
  manifests: [manifests/metallb.yaml, manifests/bgp.yaml, manifests/web.yaml]
