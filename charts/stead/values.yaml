# Number of pods. Each is a member of one Incus cluster; three survive the loss of one.
replicas: 1

# The image built by `stead image build pod`.
image:
  repository: localhost/stead-pod
  # May include a digest: 1@sha256:… Quote a tag such as "1.0", which Helm would otherwise read as the number 1.
  tag: latest
  pullPolicy: IfNotPresent
  # Names of image pull Secrets.
  pullSecrets: []

# Name of all objects, and prefix of the member names. Defaults to the release name.
fullnameOverride: ""

# How each pod runs its node: vm (needs KVM), nested (on the Kubernetes node's kernel; makes the pod privileged), emulate (slow), or
# auto, which picks the first of these that works. vm-tap and emulate-tap have a faster but unencrypted LAN; their pods run as root with
# NET_ADMIN and need /dev/net/tun.
mode: auto
# The program that runs each VM: qemu or firecracker. Firecracker needs KVM and an image that contains it, such as
# localhost/stead-pod-firecracker. Its pods run as root with NET_ADMIN and need /dev/net/tun.
backend: qemu
# Access to /dev/kvm.
kvm:
  # Resource name of a device plugin, such as devices.kubevirt.io/kvm, devic.es/kvm or smarter-devices/kvm.
  resource: ""
  # ID of the group that owns /dev/kvm on the nodes. Not needed if the device is world-writable.
  group: null
  # Make the pod privileged instead of using a plugin. This gives it access to all of the node's devices.
  privileged: false

# Access to /dev/net/tun, for Firecracker and the tap modes.
tun:
  # Resource name of a device plugin, such as devic.es/tun or smarter-devices/net_tun. If empty, the device is mounted from the host,
  # which most runtimes allow.
  resource: ""

# The node's CPUs: a number, or a percentage of the pod's.
cpus: 100%
# The node's memory: a size such as 2GiB, or a percentage of the pod's limit. The rest is left for the VMM.
memory: 80%
# The pod's resource requests and limits.
resources:
  requests:
    cpu: 500m
    memory: 2Gi
  limits:
    memory: 2Gi

# Subnet of all members and instances. It cannot be changed later, and must not overlap 10.0.2.0/24 or the Kubernetes networks.
# A /24 fits 7 pods, and a /18 or larger fits 511.
lan: 10.212.0.0/16
# Engine settings. `kind` must match the image: incus, or lxd for images/pod-lxd.yaml.
#   kind: incus
#   # Applied only when the cluster is created.
#   preseed: {config: {…}, profiles: […]}
#   # When available memory drops below `free`: reclaim memory, move instances if `move` is set, then stop the longest-running
#   # instances that do not have user.oomSkip. Without this key, memory pressure never stops an instance.
#   pressure: {free: 64MiB, move: false}
engine: {}
# What happens to a pod's instances when it terminates: evacuate (move them to other members), stop or none.
drain: stop
# Seconds allowed for the node's clean shutdown.
grace: 60
# Seconds allowed before the shutdown for moving instances, on a scale-down or with `drain: evacuate`.
drainTimeout: 600

# Whether to store the disks on persistent volumes.
persistence:
  enabled: true
  # What happens to the volumes when the StatefulSet is deleted: Retain or Delete. A scale-down always retains them, because they
  # may hold instances that could not be moved.
  whenDeleted: Retain
# The volume for the engine's state.
data:
  # In Mi, Gi or Ti.
  size: 5Gi
  # If empty, the default storage class is used.
  storageClass: ""
  # Block is faster, but not every class supports it. With Filesystem, the disk is an image that uses up to 90% of the volume.
  volumeMode: Filesystem
# The volume for instances. It has the same keys as `data`.
storage:
  size: 20Gi
  storageClass: ""
  volumeMode: Filesystem
# ID of the `disk` group, which owns block devices on the nodes. fsGroup does not apply to block devices.
diskGroup: 6

# The certificate authority that the pods use to authenticate each other.
authority:
  # Name of a kubernetes.io/tls Secret with the files from `stead pod authority DIR`. If empty, the first installation creates one.
  existingSecret: ""

# The Service for the engine's API.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  port: 8443
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
# Expose the API by host name through Traefik, with TLS passthrough.
ingressRoute:
  hosts: []
  entryPoints: []
# Expose the API by host name through the Gateway API (1.5 or later).
tlsRoute:
  hosts: []
  # Gateways that have a TLS listener in Passthrough mode: [{name: …, sectionName: …}].
  parentRefs: []

# Restrict the agent and LAN ports to members of this cluster. Nothing else protects the LAN of the tap modes.
networkPolicy:
  enabled: true
  # Sources allowed to reach the engine's API, as in a NetworkPolicy's `from`. If empty, all sources are allowed.
  api: []
# Allow only one pod to be evicted at a time, to preserve quorum.
podDisruptionBudget:
  enabled: true

# Probe settings. The paths cannot be changed.
probes:
  # Allows twenty minutes for the first start.
  startup: {periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 240}
  liveness: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
  readiness: {periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 3}

# Require each pod to run on a different node. Otherwise this is only preferred.
onePerNode: false
# Standard pod scheduling fields. A constraint without a selector applies to this release's pods.
topologySpreadConstraints:
  - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
runtimeClassName: ""

# Extra labels for all objects, and extra labels and annotations for the pods.
labels: {}
podLabels: {}
podAnnotations: {}
# Extra environment variables for the container.
env: []
# Set to false to run the pods in a user namespace. Not supported in nested mode.
hostUsers: true
# Overrides for the default security contexts, which meet the PodSecurity `restricted` standard.
podSecurityContext: {}
# seccompProfile: {type: Unconfined} allows passt, which makes VM networking faster.
securityContext: {}
