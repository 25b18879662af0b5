# debian-12 for Ansible: adds Python and an SSH server that allows root login by key only.
name: debian-12-managed
extends: debian-12.yaml
description: Debian 12 (bookworm) with Python and an ssh server, for Ansible
base:
  debian:
    packages: [openssh-server, python3, python3-apt]
