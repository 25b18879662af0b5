name: controller
image: kubernetes-node
nodes: 2
machine: { disks: [{ name: data, size: 8GiB, role: data }] }
kubernetes: { images: [{ recipe: image.yaml }], manifests: [deployment.yaml] }
