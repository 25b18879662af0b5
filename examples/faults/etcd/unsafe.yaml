# A member answers a serializable read from its own copy, which is stale while the member is cut off.
cluster: cluster.yaml
workload:
  - run: ./client.py --serializable
duration: 30s
random: { kinds: [partition, power-cut, pause], keep: majority, for: 4s }
checks: { linearizable: true, recovers_within: 30s }
