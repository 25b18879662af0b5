# A second network for only two of the nodes, with a larger MTU and no DHCP, e.g. for storage or migration traffic.
name: two-networks
image: base
nodes:
  - name: front
  - name: left
    addresses: [10.90.0.21, "fd90::21"]   # overrides the computed addresses
  - name: right
networks:
  - name: lan
    ipv4: 10.90.0.0/24
    ipv6: fd90::/64
    nat: true            # gives the nodes internet access through this host
  - name: backend
    ipv4: 10.91.0.0/24
    mtu: 9000
    dhcp: false
    nodes: [left, right]
engine: none
sysctl:
  net.ipv4.ip_forward: 1
