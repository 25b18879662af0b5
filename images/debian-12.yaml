# A system container for Incus and LXD: Debian 12 with systemd, small and quick to start.
name: debian-12
kind: instance
description: Debian 12 (bookworm), minimal, systemd
base:
  debian:
    suite: bookworm
    packages:
      - apt
      - ca-certificates
      - dbus
      - iproute2
      - iputils-ping
      - netbase
      - systemd
      - systemd-resolved
      - systemd-sysv
      # networkd waits for udev, because /sys is writable in a container.
      - udev

# Configures addresses and DNS by DHCP and router advertisements. Disables service sandboxing that unprivileged
# containers cannot use, and masks units whose job the engine or the node does.
overlays:
  - {path: debian-12, portable_modes: true}
