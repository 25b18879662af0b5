# Three members. One port of this host is forwarded to any member that accepts the connection.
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
