# A master that is cut off keeps acknowledging writes, and discards them when it rejoins as a replica. No setting prevents
# this; `min-replicas-to-write` only limits the loss.
cluster: cluster.yaml
workload:
  - run: ./client.py
targets:
  master: { run: ./client.py master }
duration: 40s
random: { kinds: [partition], nodes: [master, node], for: 8s }
checks: { no_lost_writes: true, recovers_within: 30s }
