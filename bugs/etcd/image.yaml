name: bugs-etcd
extends: ../../examples/faults/node.yaml
description: Runs the etcd in /opt/software
files:
  - path: /usr/local/bin/start-etcd
    mode: "0755"
    contents: |
      #!/bin/sh -e
      name=$(hostname)
      # The members talk on the first network, unless PEERS has the first three numbers of another one's addresses.
      peer() { if [ "$PEERS" ]; then echo "http://$PEERS.$(($1 + 1)):2380"; else echo "http://node$1:2380"; fi; }
      # Snapshots are frequent, so that a member falls behind one within seconds. Releases spell the second key differently.
      cat >/run/etcd.yaml <<END
      name: $name
      data-dir: /data/etcd
      listen-client-urls: http://0.0.0.0:2379
      advertise-client-urls: http://$name:2379
      listen-peer-urls: http://0.0.0.0:2380
      initial-advertise-peer-urls: $(peer "${name#node}")
      initial-cluster: $(for n in $(seq "$MEMBERS"); do echo "node$n=$(peer "$n")"; done | paste -sd ,)
      enable-grpc-gateway: true
      snapshot-count: 50
      SnapshotCatchUpEntries: 50
      experimental-snapshot-catch-up-entries: 50
      snapshot-catchup-entries: 50
      END
      exec /opt/software/bin/etcd --config-file /run/etcd.yaml
