# A Kubernetes node without the Kubernetes binaries, for clusters that set `kubernetes.version` or `kubernetes.from`.
# Only containerd is compiled: the other programs come from Debian, and the container images from their upstream registries.
name: kubernetes-base
extends: kubernetes-node.yaml
description: Debian 13 node for any Kubernetes version
replace: [programs, images]
base:
  debian:
    packages: [containernetworking-plugins, etcd-client, etcd-server]

# As in kubernetes-node. Debian 13 has containerd 1.7.24, which is not recommended for Kubernetes 1.34 or later.
programs:
  - go:
      dir: containerd
      packages:
        - github.com/containerd/containerd/v2/cmd/containerd
        - github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2
        - github.com/containerd/containerd/v2/cmd/ctr
      tags: [no_btrfs, no_devmapper, no_tracing, no_zfs]
      variables:
        github.com/containerd/containerd/v2/version.Version: {version_of: github.com/containerd/containerd/v2}
    to: /usr/bin

# The names are those that the inherited manifests use.
images:
  - {registry: "registry.k8s.io/pause:3.10.2", name: "localhost/pause:1"}
  - {registry: "registry.k8s.io/coredns/coredns:v1.14.6", name: "localhost/coredns:v1.14.6"}
  - {registry: "docker.io/rancher/local-path-provisioner:v0.0.37", name: "localhost/local-path-provisioner:v0.0.37"}
  - recipe: toolbox-base.yaml

files:
  - {path: /opt/cni/bin, symlink: /usr/lib/cni}
