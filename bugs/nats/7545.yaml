# A leader in a minority removes two servers without a quorum. Both sides of the partition then acknowledge messages.
cluster: cluster-5.yaml
workload: [{ run: ./client.py }]
faults:
  - { at: 1s, run: ./client.py elect node1 }
  - { at: 8s, for: 30s, partition: [[node1, node2]] }
  - { at: 9s, run: ./client.py remove node3 node4 }
checks: { delivery: ordered, assertions: safety }
