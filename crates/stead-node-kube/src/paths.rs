//! File locations on a Kubernetes node.
//!
//! They follow kubeadm and the components' defaults, so that upstream tools and documentation apply. Persistent state
//! lives under the engine's directory and is bind-mounted to these paths.

use std::path::Path;

/// Subdirectories of the engine's directory, and where each is bind-mounted.
pub const BINDS: [(&str, &str); 7] = [
    ("containerd", "/var/lib/containerd"),
    ("etc", ETC),
    ("etcd", ETCD),
    ("kubelet", KUBELET),
    ("pod-logs", POD_LOGS),
    ("registry", REGISTRY),
    ("volumes", VOLUMES),
];

/// kubeconfigs and other configuration.
pub const ETC: &str = "/etc/kubernetes";
pub const PKI: &str = "/etc/kubernetes/pki";
/// etcd's data directory.
pub const ETCD: &str = "/var/lib/etcd";
/// The logs of pods, in one directory for each, named `NAMESPACE_NAME_UID`.
pub const POD_LOGS: &str = "/var/log/pods";
/// Storage of the built-in registry.
pub const REGISTRY: &str = "/var/lib/docker-registry";
/// Volumes of the local storage class.
pub const VOLUMES: &str = "/opt/local-path-provisioner";
/// The kubelet's root directory.
pub const KUBELET: &str = "/var/lib/kubelet";
/// The kubelet's certificates.
pub const KUBELET_PKI: &str = "/var/lib/kubelet/pki";
/// The CNI configuration.
pub const CNI: &str = "/etc/cni/net.d/10-stead.conflist";
/// This node's pod CIDRs, saved for the next boot.
pub const POD_RANGES: &str = "/etc/kubernetes/pod-ranges.json";
/// containerd's socket.
pub const RUNTIME: &str = "/run/containerd/containerd.sock";
/// Bundled container images, which are imported at boot.
pub const CONTAINERS: &str = "/usr/lib/stead/containers";
/// Bundled manifests, which the first control plane applies.
pub const MANIFESTS: &str = "/usr/lib/stead/kubernetes";
/// Static pod manifests.
pub const STATIC_PODS: &str = "/etc/kubernetes/manifests";
/// The kubelet configuration that kubeadm writes. Once this file exists, the node is not set up again.
pub const KUBELET_CONFIG: &str = "/var/lib/kubelet/config.yaml";
/// The kubelet flags that kubeadm writes.
pub const KUBELET_FLAGS: &str = "/var/lib/kubelet/kubeadm-flags.env";
/// Configuration for `kubeadm init` and for regenerating the static pods.
pub const KUBEADM_INIT: &str = "/etc/kubernetes/kubeadm-init.yaml";
/// Configuration for `kubeadm join`.
pub const KUBEADM_JOIN: &str = "/etc/kubernetes/kubeadm-join.yaml";
/// The user's kubeadm configuration on a standalone machine, with defaults added.
pub const KUBEADM_USER_CONFIG: &str = "/run/stead/kubeadm.yaml";
/// Patches that kubeadm applies to the files it writes.
pub const KUBEADM_PATCHES: &str = "/etc/kubernetes/patches";
/// Configuration for `kubeadm config images list`.
pub const KUBEADM_IMAGES: &str = "/run/stead/kubeadm-images.yaml";
/// kubeadm's output.
pub const KUBEADM_LOG: &str = "/var/log/kubeadm.out.log";

/// The files and directories that the node, kubeadm or the kubelet writes in each directory. A name that ends in `.`
/// stands for a certificate and its key.
const GENERATED: [(&str, &str); 4] = [
    (
        ETC,
        "admin.conf applied audit.json bootstrap-kubelet.conf controller-manager.conf encryption.json kube-proxy.conf \
         kube-proxy.json kubeadm-init.yaml kubeadm-join.yaml kubelet.conf kubelet.json pod-ranges.json scheduler.conf \
         super-admin.conf",
    ),
    (
        PKI,
        "admin. apiserver. apiserver-etcd-client. apiserver-kubelet-client. ca. clients.crt controller-manager. \
         controller-manager.server. etcd front-proxy-ca. front-proxy-client. kube-proxy. sa.key sa.pub scheduler. \
         scheduler.server. stead-client-ca. stead-client-signer.crt stead-next-keys.json",
    ),
    (STATIC_PODS, "kube-apiserver.yaml kube-controller-manager.yaml kube-scheduler.yaml"),
    (KUBELET, "config.yaml instance-config.yaml kubeadm-flags.env pki pods"),
];

/// Returns whether a path below one of the [`BINDS`] belongs to the node, so that no overlay may replace it.
pub fn is_generated(path: &Path) -> bool {
    let is_listed = |(dir, names): &(&str, &str)| {
        let Some(first) = path.strip_prefix(dir).ok().and_then(|rest| rest.iter().next()?.to_str()) else {
            return path == Path::new(dir);
        };
        let is = |name: &str| match first.strip_prefix(name) {
            Some(rest) if name.ends_with('.') => ["crt", "key"].contains(&rest),
            rest => rest == Some(""),
        };
        names.split_whitespace().any(is)
    };
    !(path.starts_with(ETC) || path.starts_with(KUBELET)) || GENERATED.iter().any(is_listed)
}

/// Returns the path of the symlink to the kubelet's current certificate and key. The kubelet updates it on rotation.
pub fn kubelet_pem(name: &str) -> String {
    format!("{KUBELET_PKI}/{name}-current.pem")
}
