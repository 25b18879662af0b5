# Members with KVM and a kernel VXLAN LAN, which is faster but unencrypted. Use it only on a trusted network.
replicas: 3
mode: vm-tap
kvm: {resource: squat.ai/kvm}
tun: {resource: squat.ai/tun}
