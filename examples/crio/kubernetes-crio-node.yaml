# A Kubernetes node for `kubernetes: {runtime: crio}`. Debian has no CRI-O package, so this is not a built-in recipe:
# unpack CRI-O's static bundle for the node's Kubernetes minor version next to this file, which creates `cri-o/bin`.
name: kubernetes-crio-node
extends: kubernetes-node
description: Debian 13 node with Kubernetes and CRI-O
base:
  debian:
    # CRI-O has no command to import images. podman does that, and provides /etc/containers/policy.json.
    packages: [conmon, podman]

programs:
  - path: cri-o/bin
    members: [crio, pinns]
    to: /usr/bin

files:
  - {path: /etc/crictl.yaml, contents: "runtime-endpoint: unix:///run/crio/crio.sock\n"}
  # CRI-O and podman share this storage. It is in the engine's directory, which is on the data disk if there is one.
  - path: /etc/containers/storage.conf
    contents: |
      [storage]
      driver = "overlay"
      graphroot = "/var/lib/kubernetes/containers"
      runroot = "/run/containers/storage"
  # Debian's aliases would send short names such as `fedora` to other registries than Docker Hub.
  - {path: /etc/containers/registries.conf.d/shortnames.conf, contents: ""}
  # Nodes have no systemd.
  - path: /etc/containers/containers.conf.d/10-stead.conf
    contents: |
      [engine]
      cgroup_manager = "cgroupfs"
      events_logger = "none"
