name: etcd-kubernetes
image: kubernetes-node
nodes: 3
machine: { disks: [{ name: data, size: 8GiB, role: data }] }
kubernetes:
  images: [{ recipe: container.yaml }]
  manifests: [statefulset.yaml]
