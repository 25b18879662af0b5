# `incus-node` with the kernel and the additions of `metal`.
name: incus-metal
extends: incus-node.yaml
description: Debian 13 node with Incus 6, for bare metal
base:
  debian:
    suite: trixie
    packages: [chrony, openssh-server]
kernel:
  package: linux-image-$ARCH
services:
  # Uses Debian's NTP pool. To add servers, put a file into /etc/chrony/sources.d.
  - {name: chronyd, command: [/usr/sbin/chronyd, -d]}
