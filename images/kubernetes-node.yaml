# A Kubernetes node for both control planes and workers. stead-node starts the components, so the recipe defines no
# services. The first build takes about twenty CPU-minutes.
name: kubernetes-node
description: Debian 13 node with Kubernetes 1.37
engine: kubernetes
base:
  debian:
    suite: trixie
    packages:
      # OCI runtimes: runc by default, and crun for pods with user namespaces.
      - crun
      - runc
      # kubelet, kube-proxy and the CNI plugins run these programs or need these files.
      - ca-certificates
      - conntrack
      - e2fsprogs
      - ethtool
      - iproute2
      - kmod
      - mount
      - nftables
      - socat
      - util-linux
      # For the iptables and IPVS modes of kube-proxy, and for CNI plugins that run the iptables of the node.
      - ipset
      - iptables
      # For NFS volumes. mount.nfs reads /etc/protocols.
      - netbase
      - nfs-common
      # For clusters with a private registry.
      - docker-registry
      # For interactive use.
      - iputils-ping
kernel:
  package: linux-image-cloud-$ARCH

programs:
  # A single go.mod pins all versions, so shared dependencies are compiled once.
  - go:
      dir: kubernetes
      packages:
        # Two binaries: with a single one, each of a worker's two processes would use 7 MiB more memory and map 60 MiB
        # more.
        - path: ./control-plane
          name: kube-control-plane
          links:
            - etcd
            - etcdctl
            - etcdutl
            - kube-apiserver
            - kube-controller-manager
            - kube-scheduler
            - kubeadm
            - kubectl
        - path: ./node
          name: kube-node
          links: [kube-proxy, kubelet]
        - sigs.k8s.io/cri-tools/cmd/crictl
      # As in upstream builds, omit gRPC's tracing pages, which stop the linker from dropping unused code.
      tags: [grpcnotrace]
      variables:
        k8s.io/client-go/pkg/version.gitMajor: {version_of: k8s.io/kubernetes, part: major}
        k8s.io/client-go/pkg/version.gitMinor: {version_of: k8s.io/kubernetes, part: minor}
        k8s.io/client-go/pkg/version.gitVersion: {version_of: k8s.io/kubernetes}
        k8s.io/component-base/version.gitMajor: {version_of: k8s.io/kubernetes, part: major}
        k8s.io/component-base/version.gitMinor: {version_of: k8s.io/kubernetes, part: minor}
        k8s.io/component-base/version.gitVersion: {version_of: k8s.io/kubernetes}
        sigs.k8s.io/cri-tools/pkg/version.Version: {version_of: sigs.k8s.io/cri-tools}
    to: /usr/bin
  # Debian's containerd is too old for pods with user namespaces. It has a separate module because it needs an older
  # Kubernetes library; the other versions match the Kubernetes module. The tags omit features that nodes do not use.
  - go:
      dir: containerd
      packages:
        - github.com/containerd/containerd/v2/cmd/containerd
        - github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2
        - github.com/containerd/containerd/v2/cmd/ctr
      tags: [no_btrfs, no_devmapper, no_tracing, no_zfs]
      variables:
        github.com/containerd/containerd/v2/version.Version: {version_of: github.com/containerd/containerd/v2}
    to: /usr/bin
  # The reference CNI plugins. Those in Debian 13 are too old for nftables.
  - go:
      dir: kubernetes
      packages:
        - github.com/containernetworking/plugins/plugins/ipam/dhcp
        - github.com/containernetworking/plugins/plugins/ipam/host-local
        - github.com/containernetworking/plugins/plugins/ipam/static
        - github.com/containernetworking/plugins/plugins/main/bridge
        - github.com/containernetworking/plugins/plugins/main/dummy
        - github.com/containernetworking/plugins/plugins/main/host-device
        - github.com/containernetworking/plugins/plugins/main/ipvlan
        - github.com/containernetworking/plugins/plugins/main/loopback
        - github.com/containernetworking/plugins/plugins/main/macvlan
        - github.com/containernetworking/plugins/plugins/main/ptp
        - github.com/containernetworking/plugins/plugins/main/tap
        - github.com/containernetworking/plugins/plugins/main/vlan
        - github.com/containernetworking/plugins/plugins/meta/bandwidth
        - github.com/containernetworking/plugins/plugins/meta/firewall
        - github.com/containernetworking/plugins/plugins/meta/portmap
        - github.com/containernetworking/plugins/plugins/meta/sbr
        - github.com/containernetworking/plugins/plugins/meta/tuning
        - github.com/containernetworking/plugins/plugins/meta/vrf
      variables:
        github.com/containernetworking/plugins/pkg/utils/buildversion.BuildVersion:
          version_of: github.com/containernetworking/plugins
    to: /opt/cni/bin

# pause holds each pod's namespaces, so no pod runs without it.
images:
  - recipe: pause.yaml
  - recipe: coredns.yaml
  - recipe: local-path-provisioner.yaml
  - recipe: toolbox.yaml

# Applied by the first control plane.
files:
  - {path: /usr/lib/stead/kubernetes/10-coredns.json, source: manifests/10-coredns.json}
  - {path: /usr/lib/stead/kubernetes/20-storage.json, source: manifests/20-storage.json}
  - {path: /usr/lib/stead/kubernetes/30-runtimes.json, source: manifests/30-runtimes.json}
  - {path: /etc/crictl.yaml, contents: "runtime-endpoint: unix:///run/containerd/containerd.sock\n"}

sysctl:
  # Every container needs inotify watches.
  fs.inotify.max_user_instances: 8192
  fs.inotify.max_user_watches: 1048576

disks:
  - name: data
    match: {serial: data}
    filesystem: ext4
    label: stead-data
    mount: /var/lib/stead/data
    binds:
      kubernetes: /var/lib/kubernetes
