# Members that run on the Kubernetes nodes' kernels. Fast without KVM, but only safe on dedicated nodes.
# Label those nodes: kubectl label node NAME example.org/incus=true
replicas: 3
mode: nested
nodeSelector: {example.org/incus: "true"}
tolerations: [{key: example.org/incus, operator: Exists}]
