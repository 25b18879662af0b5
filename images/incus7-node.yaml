# A node that runs Incus 7 (Debian 13 backports), for testing the next version. `make images` does not build it.
name: incus7-node
extends: incus-node.yaml
description: Debian 13 node with Incus 7
base:
  debian:
    packages: [incus-base/trixie-backports, incus-client/trixie-backports]
kernel: null
