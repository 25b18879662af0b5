name: nats
extends: ../node.yaml
description: NATS with JetStream
base: { debian: { packages: [nats-server] } }
files:
  - path: /etc/nats.conf
    contents: |
      server_name: $NAME
      jetstream { store_dir: /data, sync_interval: $SYNC }
      # With a pool of routes, two servers that start together sometimes close each other's last route as a duplicate.
      cluster { name: nats, port: 6222, pool_size: -1, routes: [nats://node1:6222, nats://node2:6222, nats://node3:6222] }
