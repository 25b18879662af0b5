cluster: cluster.yaml
workload:
  - http: http://10.88.0.200/
targets:
  leader:                  # the control plane that leads etcd
    node: node1
    run: >-
      cd /etc/kubernetes/pki &&
      etcdctl --cacert etcd/ca.crt --cert apiserver-etcd-client.crt --key apiserver-etcd-client.key
      --endpoints https://127.0.0.1:2379 endpoint status --cluster | grep ', true, ' | grep -o '10\.88\.0\.[0-9]*'
faults:
  - { at: 10s, for: 30s, partition: [[leader]] }
  - { at: 60s, for: 80s, node: node5, power_cut: true }
checks:
  longest_outage: 30s
  recovers_within: 60s
