# flannel is the pod network. Pods get a macvlan on `net1` and a whole NIC on `net2`, with addresses from whereabouts.
#   stead up examples/labs/kubernetes/secondary.yaml
#   stead cluster wait secondary
#   stead exec secondary node1,node2 -- attach net1 app=web
#   stead net connect secondary router1 10.33.2.100:8080
name: secondary
image: kubernetes-node
nodes: { node: 2, router: 1 }
roles:
  node: { overlays: [{ path: overlays/attach, portable_modes: true }] }
  router: { image: lab }
networks:
  - { name: lan }
  - { name: inside, engine: true }                    # eth1: Kubernetes and flannel's VXLAN
  - { name: net1, host: 0 }                           # eth2: the parent of the macvlans
  - { name: net2, nodes: [node], unnumbered: true }   # eth3: moves into a pod
addresses: ["10.33.{net}.{index}/24", "fd33:0:0:{net}::{index}/64"]
kubernetes:
  images: [{ recipe: recipes/flannel.yaml }, { recipe: recipes/whereabouts.yaml }]
  cni: { manifests: [manifests/flannel.yaml] }
  manifests: [manifests/whereabouts.yaml, manifests/web.yaml]
