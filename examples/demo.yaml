# The cluster of `make demo`: three Incus nodes in namespaces, each with a btrfs pool on its own disk.
name: demo
image: incus-node
nodes: 3
machine:
  backend: namespace
  disks:
    - { name: pool, size: 8GiB, role: storage }   # sparse: only written blocks use disk space
engine: incus
