cluster: cluster-3.yaml
workload: [{ run: ./client.py }]
random:
  kinds: [mix, bit-flip, truncate]
  commands:
    - node: node
      run: psql -w -U postgres 'host=node1,node2,node3 target_session_attrs=primary' -c CHECKPOINT
    - node: node
      run: patronictl -c /etc/patroni.yaml switchover --force
checks: { no_lost_writes: true, recovers_within: 120s }
