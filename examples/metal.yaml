# Bare-metal machines for `stead cluster serve examples/metal.yaml` to boot over the network. Each is identified by the MAC address of its
# boot interface. The network's first address is the nodes' gateway and DNS server; see docs/guides/bare-metal.md.
name: rack
image: metal
nodes:
  - {name: one, mac: "52:54:00:00:00:01"}
  - {name: two, mac: "52:54:00:00:00:02"}
networks:
  - name: lan
    ipv4: 10.77.0.0/24
engine: none
