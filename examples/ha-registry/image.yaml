# debian-12-managed plus the packages that the playbook needs, for instances without access to a Debian mirror.
name: ha-registry
kind: instance
description: Debian 12 with docker-registry, keepalived and HAProxy, for examples/ha-registry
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
      # For Ansible and its module apt.
      - openssh-server
      - python3
      - python3-apt
      # The registry, its address, and the cluster's.
      - docker-registry
      - haproxy
      - keepalived
      - rsync

overlays: [../../images/debian-12]
