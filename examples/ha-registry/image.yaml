# debian-12-managed plus the playbook's packages, for instances that cannot reach a Debian mirror.
name: ha-registry
extends: debian-12-managed
description: Debian 12 with docker-registry, keepalived and HAProxy, for examples/ha-registry
base:
  debian:
    packages:
      # The registry, and the virtual IP addresses of the registry and the cluster.
      - docker-registry
      - haproxy
      - keepalived
      - rsync
