# By default, replication is asynchronous, so a failover loses the commits that no replica has received.
cluster: cluster.yaml
setup:
  - node: node1
    run: until psql -w -U postgres 'host=node1,node2,node3 target_session_attrs=primary' -c 'CREATE TABLE numbers (n int)'; do sleep 1; done
  - node: node1
    run: until [ "$(patronictl -c /etc/patroni.yaml list | grep -c streaming)" = 2 ]; do sleep 1; done
workload:
  - run: ./client.py
targets:
  primary: { run: ./client.py primary }
duration: 66s
random: { kinds: [partition], nodes: [primary], for: 44s }
checks: { no_lost_writes: true, recovers_within: 60s }
