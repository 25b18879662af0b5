cluster: cluster-3.yaml
workload: [{ run: ./client.py }]
random: { kinds: [mix, bit-flip, truncate] }
checks: { no_lost_writes: true, recovers_within: 60s }
