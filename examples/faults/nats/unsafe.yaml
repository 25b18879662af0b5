# By default, JetStream acknowledges a message at once and syncs it within two minutes.
cluster: cluster-unsafe.yaml
workload:
  - run: ./client.py
duration: 40s
random: { kinds: [power-cut], keep: none, for: 3s }
checks: { no_lost_writes: true }
