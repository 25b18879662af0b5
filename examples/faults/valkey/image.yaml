name: valkey
extends: ../node.yaml
description: Valkey with Sentinel
base: { debian: { packages: [valkey-server, valkey-sentinel] } }
files:
  # Both programs keep their current role in their configuration files, which are therefore on the disk.
  - path: /usr/local/bin/configure
    mode: "0755"
    contents: |
      #!/bin/sh -e
      [ ! -e /data/sentinel.conf ] || exit 0
      printf '%s\n' 'protected-mode no' 'dir /data' 'appendonly yes' 'appendfsync always' >/data/valkey.conf
      [ "$(hostname)" = node1 ] || echo 'replicaof 10.88.0.2 6379' >>/data/valkey.conf
      printf '%s\n' 'protected-mode no' 'sentinel monitor main 10.88.0.2 6379 2' \
        'sentinel down-after-milliseconds main 1000' 'sentinel failover-timeout main 3000' >/data/sentinel.conf
      sync /data/valkey.conf /data/sentinel.conf /data
onboot:
  - { name: configure, command: [/usr/local/bin/configure] }
services:
  - { name: valkey, command: [valkey-server, /data/valkey.conf] }
  - name: sentinel
    command: [valkey-sentinel, /data/sentinel.conf]
    # Sentinels need ten seconds to learn of each other and of the replicas, and cannot fail over before that.
    ready: { command: [sh, -c, "valkey-cli -p 26379 info sentinel | grep -q 'slaves=2,sentinels=3'"] }
