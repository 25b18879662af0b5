# Kubernetes on an existing Incus or LXD cluster that trusts this host (docs/guides/remote.md).
name: away
image: kubernetes-node
nodes: 3
kubernetes: { control_planes: 3 }
machine:
  backend: incus
  remote: home           # the name passed to `stead fleet trust`
  privileged: true       # only required for Kubernetes
  memory: 4GiB
  disks: [{ name: data, size: 16GiB, role: data }]
