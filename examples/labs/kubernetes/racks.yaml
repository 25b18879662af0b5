# Three racks behind one router, each with a control plane. etcd, the API and the pods cross the router.
#   stead up examples/labs/kubernetes/racks.yaml
#   stead fault racks --link router1:rack3 --delay 50ms
#   stead net connect racks node1 service/web
name: racks
image: kubernetes-node
nodes: { node: 3, router: 1 }
roles:
  router: { image: lab }
networks:
  - { name: lan }
  - { name: rack1, nodes: [node1, router] }
  - { name: rack2, nodes: [node2, router] }
  - { name: rack3, nodes: [node3, router], mtu: 1400 }
addresses: ["10.31.{net}.{index}/24", "fd31:0:0:{net}::{index}/64"]
kubernetes:
  control_planes: 3
  manifests: [manifests/web.yaml]
