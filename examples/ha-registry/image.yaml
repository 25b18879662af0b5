# debian-12-managed plus the playbook's packages, for instances that cannot reach a Debian mirror.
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
      # For Ansible and its apt module.
      - openssh-server
      - python3
      - python3-apt
      # The registry, and the virtual IP addresses of the registry and the cluster.
      - docker-registry
      - haproxy
      - keepalived
      - rsync

overlays: [../../images/debian-12]
