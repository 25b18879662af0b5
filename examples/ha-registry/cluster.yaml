# Three members. One port on this host forwards to any healthy member.
name: ha-registry
image: incus-node
nodes: 3
engine: incus
machine:
  backend: namespace
  disks:
    - { name: data, size: 1GiB, role: data }
    - { name: pool, size: 6GiB, role: storage }
publish: ["127.0.0.1:8443:any:8443"]
