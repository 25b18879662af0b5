name: nats
image: bugs-nats
nodes: 5
machine: { disks: [{ name: data, size: 1GiB, role: data }] }
mounts: [{ source: software, target: /opt/software, read_only: true }]
services:
  - name: nats
    command: [sh, -c, "NAME=$(hostname) exec /opt/software/bin/nats-server --config /etc/nats.conf"]
    environment: { SYNC: '"always"' }
