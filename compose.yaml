# An Incus cluster in Docker or Podman containers; see docs/guides/pods.md. Omit the service name to start all three members.
#   docker compose up -d stead-0
#   docker compose exec stead-0 stead pod wait
#   docker compose exec stead-0 stead pod shell incus cluster list
# Build the image first: stead image build images/pod.yaml && stead image export pod -o pod.tar && docker load -i pod.tar
#
# KVM=/dev/kvm uses KVM, which is about ten times faster than emulation.
# BACKEND=firecracker uses Firecracker instead of QEMU, with the image pod-firecracker.
name: stead

x-member: &member
  extends: {file: examples/pod/backends.yaml, service: "${BACKEND:-qemu}"}
  restart: unless-stopped
  stop_grace_period: 90s
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

services:
  stead-0:
    <<: *member
    hostname: stead-0
    ports: ["127.0.0.1:8443:8443"]
    volumes: ["./examples/pod/pod.yaml:/etc/stead/pod.yaml:ro", "authority:/authority", "data-0:/data", "storage-0:/storage"]
  stead-1:
    <<: *member
    hostname: stead-1
    volumes: ["./examples/pod/pod.yaml:/etc/stead/pod.yaml:ro", "authority:/authority", "data-1:/data", "storage-1:/storage"]
  stead-2:
    <<: *member
    hostname: stead-2
    volumes: ["./examples/pod/pod.yaml:/etc/stead/pod.yaml:ro", "authority:/authority", "data-2:/data", "storage-2:/storage"]

# Each member's disks, and the shared cluster CA, which the first member to start creates.
volumes: {authority: , data-0: , storage-0: , data-1: , storage-1: , data-2: , storage-2: }
