cluster: cluster-3.yaml
workload: [{ run: ./client.py }]
# Without this, most seeds end with the bug of first-snapshot.md, which hides any other.
faults: [{ at: 0s, after_recovery: true, node: node, run: sync --file-system /data }]
random: { kinds: [mix, bit-flip, truncate] }
checks: { no_lost_writes: true, recovers_within: 60s }
