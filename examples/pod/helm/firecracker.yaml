# Members in Firecracker, with the image from `stead image build pod-firecracker`.
replicas: 3
image: {repository: localhost/stead-pod-firecracker}
backend: firecracker
kvm: {resource: devic.es/kvm}
