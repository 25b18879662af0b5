# The cluster of `make demo-k8s`: one control plane and two workers in namespaces. Only `name`, `image` and `nodes`
# are required.
name: demo-k8s
image: kubernetes-node
nodes: 3
machine:
  backend: namespace
  disks:
    - { name: data, size: 16GiB, role: data }   # sparse; etcd, volumes and container images persist across reboots
kubernetes:
  control_planes: 1        # 3 tolerate one failure, 5 tolerate two
  nodes:
    node3:
      labels: { disk: fast }
