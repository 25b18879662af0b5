cluster: cluster.yaml
workload: [{ run: ./client.py }]
random:
  kinds: [mix, bit-flip, truncate]
  commands:
    - run: ./client.py step-down
checks: { delivery: ordered, assertions: safety, recovers_within: 60s }
