# Two Kubernetes clusters with different versions and domains, and a link between their routers.
#   stead up examples/labs/kubernetes/sites.yaml
#   eval "$(stead env sites --select west)"
#   stead fault sites --link wan --delay 50ms
#   stead net connect sites east1 service/web --select west
name: sites
image: kubernetes-node
nodes: { east: 2, west: 2, router: 2 }
roles:
  router: { image: lab }
networks:
  - { name: lan }
  - { name: east, nodes: [east, router1] }
  - { name: west, nodes: [west, router2] }
links:
  - { between: [router1, router2], name: wan }
addresses: ["10.34.{net}.{index}/24", "fd34:0:0:{net}::{index}/64"]
kubernetes:
  manifests: [manifests/web.yaml]
  clusters:                                       # each consists of the role with its name
    east: { domain: east.local }
    west: { domain: west.local, version: 1.34.3 }
