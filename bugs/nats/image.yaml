name: bugs-nats
extends: ../../examples/faults/node.yaml
description: Runs the NATS server in /opt/software
files:
  - path: /etc/nats.conf
    contents: |
      server_name: $NAME
      jetstream { store_dir: /data, sync_interval: $SYNC }
      accounts { $SYS { users: [{ user: operator, password: operator }] } }
      cluster { name: nats, port: 6222, routes: [nats://node1:6222, nats://node2:6222, nats://node3:6222] }
