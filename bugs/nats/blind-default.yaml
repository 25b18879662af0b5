# The default settings may lose acknowledged messages in a power cut, so this scenario does not check their delivery.
cluster: cluster-default.yaml
workload: [{ run: ./client.py }]
random:
  kinds: [mix]
  commands:
    - run: ./client.py step-down
checks: { assertions: safety, recovers_within: 60s }
