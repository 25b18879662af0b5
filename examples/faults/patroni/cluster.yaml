name: patroni
image: patroni
nodes: 3
machine: { disks: [{ name: data, size: 2GiB, role: data }] }
