# Nodes that keep everything across reboots. The data disk stores root filesystem changes and the engine's state, and the
# storage disk holds the instances. Disks are sparse files that the first `up` creates and `down` deletes. A node only
# formats a disk that is blank.
name: persistent
image: incus-node
nodes: 2
machine:
  memory: 50%            # of this host's memory, per node; a limit, not a reservation
  disks:
    - { name: data, size: 8GiB, role: data }
    - { name: pool, size: 16GiB, role: storage }
  persistent_root: true
engine:
  kind: incus
  preseed:
    profiles:
      - name: default
        config:
          limits.memory: 512MiB
