cluster: cluster-3.yaml
workload:
  - { run: ./client.py registers, checks: { linearizable: true } }
  - { run: ./client.py events, checks: { delivery: ordered } }
  - { run: ./client.py leases, checks: { linearizable: true } }
random:
  kinds: [mix, bit-flip, truncate]
  commands:
    - run: ./client.py compact
    - run: ./client.py defragment
    - run: ./client.py move_leader
checks: { recovers_within: 60s }
