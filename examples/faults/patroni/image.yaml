name: patroni
extends: ../etcd/image.yaml
description: PostgreSQL with Patroni, and etcd for its leader election
base: { debian: { packages: [patroni, postgresql, python3-etcd] } }
files:
  - path: /etc/patroni.yaml
    contents: |
      scope: main
      etcd3: { hosts: "node1:2379,node2:2379,node3:2379" }
      restapi: { listen: "0.0.0.0:8008" }
      bootstrap:
        # These are the shortest times that Patroni accepts.
        dcs: { ttl: 20, loop_wait: 1, retry_timeout: 9, postgresql: { use_pg_rewind: true } }
        initdb: [data-checksums]
      postgresql:
        listen: "0.0.0.0:5432"
        data_dir: /data/postgres/main
        bin_dir: /usr/lib/postgresql/17/bin
        pgpass: /tmp/pgpass
        parameters: { unix_socket_directories: /tmp }
        # Only the cluster's own network reaches the nodes.
        pg_hba: [local all all trust, host all all all trust, host replication all all trust]
        authentication: { superuser: { username: postgres }, replication: { username: replicator } }
  - path: /usr/local/bin/start-patroni
    mode: "0755"
    contents: |
      #!/bin/sh -e
      install -d -o postgres /data/postgres
      name=$(hostname)
      exec setpriv --reuid postgres --regid postgres --init-groups --reset-env env PATRONI_NAME=$name \
        PATRONI_RESTAPI_CONNECT_ADDRESS=$name:8008 PATRONI_POSTGRESQL_CONNECT_ADDRESS=$name:5432 patroni /etc/patroni.yaml
services:
  - { name: patroni, command: [/usr/local/bin/start-patroni], stop_main_only: true }
