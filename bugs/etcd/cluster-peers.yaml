name: etcd
image: bugs-etcd
nodes: 3
machine: { disks: [{ name: data, size: 1GiB, role: data }] }
networks: [{ name: lan, ipv4: 10.98.0.0/24 }, { name: peers, ipv4: 10.99.0.0/24 }]
mounts: [{ source: software, target: /opt/software, read_only: true }]
services: [{ name: etcd, command: [start-etcd], environment: { MEMBERS: "3", PEERS: 10.99.0 } }]
