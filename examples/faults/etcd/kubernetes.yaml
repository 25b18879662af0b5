# etcd as a StatefulSet. Add --serializable to the client to see the test fail.
cluster: cluster-kubernetes.yaml
setup:
  - { node: node1, run: kubectl --kubeconfig=/etc/kubernetes/admin.conf rollout status statefulset/etcd }
workload:
  - run: ./client.py --port 12379
targets:
  first: { pod: etcd-0 }
faults:
  - { at: 5s, for: 5s, pod: etcd-1, pause: true }
  - { at: 15s, for: 10s, partition: [[first]] }
  - { at: 30s, for: 5s, node: first, power_cut: true }
timeout: 5min
checks: { linearizable: true, recovers_within: 90s }
