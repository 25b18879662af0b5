# What the examples' images share: a disk that outlasts a power cut.
name: faults-node
extends: base
disks:
  - { name: data, match: { serial: data }, filesystem: ext4, label: stead-data, mount: /data }
