cluster: cluster.yaml
workload: [{ run: ./client.py }]
random: { kinds: [mix] }
checks: { isolation: strict-serializable, recovers_within: 30s }
