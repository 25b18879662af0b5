# With `sync_interval: always`, each replica syncs a message when it stores it.
cluster: cluster-safe.yaml
setup:
  # When the servers start together, one sometimes never hears from the leader, and then cannot take a replica.
  - run: until stead exec -T $STEAD_CLUSTER node1 -- create-stream; do stead reset $STEAD_CLUSTER node1 node2 node3; done
workload:
  - run: ./client.py
duration: 40s
random: { kinds: [power-cut], keep: none, for: 3s }
checks: { no_lost_writes: true, recovers_within: 60s }
