# With `sync_interval: always`, each replica syncs a message when it stores it.
cluster: cluster-safe.yaml
workload:
  - run: ./client.py
duration: 40s
random: { kinds: [power-cut], keep: none, for: 3s }
checks: { no_lost_writes: true }
