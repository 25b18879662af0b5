name: outage
image: kubernetes-node
nodes: 5
machine:
  backend: namespace
  disks: [{ name: data, size: 8GiB, role: data }]   # a node keeps its state when it loses power
kubernetes:
  control_planes: 3        # node1 to node3; node4 and node5 are workers
  manifests: [web.yaml]
