# Incus in VMs. Uses KVM if it works on this host, and otherwise falls back to slower emulation.
name: qemu
image: incus-node
nodes:
  - name: vm1
  - name: vm2
    machine: { memory: 3GiB }   # overrides only this key
machine:
  backend: qemu
  cpus: 2
  memory: 2GiB
  disks:
    - { name: data, size: 4GiB, role: data }     # persists the engine's state across reboots
    - { name: pool, size: 8GiB, role: storage }
engine: incus
