# By default, a read goes through a quorum.
cluster: cluster.yaml
workload:
  - run: ./client.py
duration: 30s
random: { kinds: [partition, power-cut, pause], keep: majority, for: 4s }
checks: { linearizable: true, recovers_within: 30s }
