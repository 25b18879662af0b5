name: nats
image: nats
nodes: 3
machine: { disks: [{ name: data, size: 2GiB, role: data }] }
services:
  - name: nats
    command: [sh, -c, "NAME=$(hostname) exec nats-server --config /etc/nats.conf"]
    environment: { SYNC: '"always"' }
