# A Kubernetes node without the Kubernetes binaries, for clusters that set `kubernetes.version` or `kubernetes.from`.
# Nothing is compiled: the other programs come from Debian, and the container images from their upstream registries.
name: kubernetes-base
extends: kubernetes-node.yaml
description: Debian 13 node for any Kubernetes version
replace: [programs, images]
base:
  debian:
    packages: [containerd, containernetworking-plugins, etcd-client, etcd-server]

# The names are those that the inherited manifests use.
images:
  - {registry: "registry.k8s.io/pause:3.10.2", name: "localhost/pause:1"}
  - {registry: "registry.k8s.io/coredns/coredns:v1.14.6", name: "localhost/coredns:v1.14.6"}
  - {registry: "docker.io/rancher/local-path-provisioner:v0.0.37", name: "localhost/local-path-provisioner:v0.0.37"}
  - recipe: toolbox-base.yaml

files:
  - {path: /opt/cni/bin, symlink: /usr/lib/cni}
