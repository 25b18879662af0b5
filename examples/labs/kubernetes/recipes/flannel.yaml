name: flannel
kind: container
description: flannel's daemon and CNI plugin
base:
  debian:
    suite: trixie
    packages: [iptables, nftables]
programs:
  # On amd64, the udp backend does not compile without cgo.
  - go:
      dir: go
      packages: [{ path: github.com/flannel-io/flannel, name: flanneld }]
      tags: [grpcnotrace]
      cgo: []
      variables:
        github.com/flannel-io/flannel/pkg/version.Version: { version_of: github.com/flannel-io/flannel }
  - go: { dir: go, packages: [{ path: github.com/flannel-io/cni-plugin, name: flannel }] }
container:
  names: ["localhost/flannel:1"]
