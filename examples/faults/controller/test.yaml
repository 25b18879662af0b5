# A leader-elected controller. With `--set on_lost_lease=continue`, it keeps working without its Lease, and the test fails.
cluster: cluster.yaml
parameters: { on_lost_lease: exit }
workload:
  - run: ./client.py
targets:
  leader: { lease: controller }
duration: 60s
random: { kinds: [api-partition, pod-partition, pod-delay, pod-kill], pods: [leader], for: 12s }
checks: { no_lost_writes: true, recovers_within: 90s }
setup:
  - node: node1
    run: export KUBECONFIG=/etc/kubernetes/admin.conf; kubectl set env deploy/controller ON_LOST_LEASE=$(on_lost_lease) && kubectl rollout status deploy/controller
