# debian-12 for Ansible: adds Python and an SSH server that allows root login by key only.
name: debian-12-managed
kind: instance
description: Debian 12 (bookworm) with Python and an ssh server, for Ansible
base:
  debian:
    suite: bookworm
    packages:
      - apt
      - ca-certificates
      - dbus
      - iproute2
      - iputils-ping
      - netbase
      - systemd
      - systemd-resolved
      - systemd-sysv
      # networkd waits for udev, because /sys is writable in a container.
      - udev
      # For Ansible and its apt module.
      - openssh-server
      - python3
      - python3-apt

overlays: [debian-12]
