# The cluster DNS server, in the version that this Kubernetes release ships with.
name: coredns
kind: container
description: CoreDNS 1.14 for Kubernetes
base: scratch
programs:
  # Built from the Kubernetes module, which already compiles most of its dependencies.
  - go:
      dir: kubernetes
      packages: [./coredns]
      tags: [grpcnotrace]
    to: /
container:
  names: ["localhost/coredns:v1.14.6"]
  entrypoint: [/coredns]
