# Two LXD 5.0 nodes. The preseed uses LXD's own format and is merged over the one that Stead generates.
name: lxd
image: lxd-node
nodes: 2
machine:
  backend: namespace
  disks:
    - { name: pool, size: 8GiB, role: storage }
engine:
  kind: lxd
  preseed:
    config:
      images.auto_update_interval: "0"
