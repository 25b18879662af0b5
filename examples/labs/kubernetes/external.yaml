# A tester outside the cluster reaches a LoadBalancer Service through two routers.
#   stead up examples/labs/kubernetes/external.yaml
#   stead net connect external tester1 service/web --connections 400
#   stead net trace external tester1 service/web --connections 16
name: external
image: kubernetes-node
nodes: { node: 4, router: 2, tester: 1 }
roles:
  router: { image: lab }
  tester: { image: lab }
networks:
  - { name: lan }                                 # only for Stead and the host's kubectl
  - { name: inside, nodes: [node, router] }       # Kubernetes and its load balancer addresses
  - { name: outside, nodes: [router, tester] }
addresses: ["10.30.{net}.{index}/24", "fd30:0:0:{net}::{index}/64"]
kubernetes:
  manifests: [manifests/web.yaml]
