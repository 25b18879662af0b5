# Three members on three nodes with KVM, with block volumes and a LoadBalancer for the API.
replicas: 3
onePerNode: true
mode: vm
kvm: {resource: squat.ai/kvm, group: 36}
resources:
  requests: {cpu: 4, memory: 16Gi}
  limits: {memory: 16Gi}
data: {size: 10Gi, storageClass: fast, volumeMode: Block}
storage: {size: 200Gi, storageClass: fast, volumeMode: Block}
drain: evacuate
engine:
  kind: incus
  preseed:
    profiles: [{name: default, config: {limits.memory: 512MiB}}]
service: {type: LoadBalancer}
