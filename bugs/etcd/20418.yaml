# A leader wakes up from a pause, in which it was replaced, and gets a read. Then a follower's repeated request arrives, with an old
# answer to a heartbeat for that request. The leader takes the answer as proof that it still leads, for both reads.
cluster: cluster-peers.yaml
workload: [{ run: ./client.py old_leader }]
duration: 96s
faults:
  - { at: 1s, every: 16s, for: 4s, run: timeout -s KILL 3 ./client.py elect_first || true }
  # Followers repeat a request after 500 ms.
  - { at: 5s, every: 16s, for: 10s, link: "node1:peers", delay: 290ms }
  - { at: 9s, every: 16s, for: 3s, node: node1, service: etcd, pause: true }
  - { at: 9s, every: 16s, for: 5s, link: "node1:peers", delay: 3600ms }
checks: { linearizable: true }
