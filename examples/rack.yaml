# Three servers that boot over the network and run Kubernetes on a VLAN of a bond. Each has an overlay of its own.
#   stead cluster serve examples/rack.yaml --listen 10.99.0.1:8080 --tftp --proxy-dhcp eth1
#   stead up examples/rack.yaml
# To retire the last server and wipe its disk, delete its entry and run:
#   stead up examples/rack.yaml --erase n3
name: bonded-rack
image: kubernetes-metal
machine:
  backend: metal
  disks: [{ name: data, size: 8GiB, role: data }]
networks:
  - { name: lan, ipv4: 10.99.0.0/24 }             # for booting, and for Stead and kubectl
  - { name: left }
  - { name: right }
  - { name: both, over: [left, right] }
  - { name: cluster, over: both, vlan: 10, ipv4: 10.98.0.0/24, ipv6: "fd98::/64", engine: true }
nodes:
  - { name: n1, mac: "52:54:00:00:00:01", macs: { left: "52:54:00:00:01:01", right: "52:54:00:00:02:01" }, overlays: [./rack/n1] }
  - { name: n2, mac: "52:54:00:00:00:02", macs: { left: "52:54:00:00:01:02", right: "52:54:00:00:02:02" }, overlays: [./rack/n2] }
  - { name: n3, mac: "52:54:00:00:00:03", macs: { left: "52:54:00:00:01:03", right: "52:54:00:00:02:03" }, overlays: [./rack/n3] }
