# A setup like lxd8s: LXD from images/pod-lxd.yaml, stopping instances under memory pressure. The pods run in user namespaces.
replicas: 3
image: {repository: localhost/stead-pod-lxd}
kvm: {resource: smarter-devices/kvm}
hostUsers: false
engine: {kind: lxd, pressure: {free: 64MiB}}
