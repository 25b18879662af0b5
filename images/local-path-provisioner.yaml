# Provisions persistent volumes from directories on the nodes.
name: local-path-provisioner
kind: container
description: Rancher's local path provisioner for Kubernetes
base: scratch
programs:
  # Built from the Kubernetes module, like CoreDNS.
  - go:
      dir: kubernetes
      packages: [github.com/rancher/local-path-provisioner]
      tags: [grpcnotrace]
      variables:
        main.VERSION: {version_of: github.com/rancher/local-path-provisioner}
    to: /usr/bin
container:
  names: ["localhost/local-path-provisioner:v0.0.37"]
  entrypoint: [/usr/bin/local-path-provisioner]
  user: "65532:65532"
