name: whereabouts
kind: container
description: The IPAM plugin whereabouts, and a shell that installs it
base:
  debian:
    suite: trixie
    essential: false
    packages: [busybox-static]
programs:
  - go: { dir: go, packages: [{ path: github.com/k8snetworkplumbingwg/whereabouts/cmd, name: whereabouts }] }
container:
  names: ["localhost/whereabouts:1"]
