# Cuts the power of a node while the tester holds 100 connections in each IP family.
#   stead test examples/labs/kubernetes/scenarios/failover.yaml
cluster: ../bgp.yaml
workload:
  - { connect: "10.32.100.80:80", node: tester1, hold: 100, timeout: 3s }
  - { connect: "[fd32:100::80]:80", node: tester1, hold: 100, timeout: 3s }
faults:
  - { at: 15s, for: 30s, node: node3, power_cut: true }
checks: { recovers_within: 60s }
