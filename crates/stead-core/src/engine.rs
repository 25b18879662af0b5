//! Static properties of each supported engine.
//!
//! The node, the cluster code, `stead fleet` and the OpenNebula driver all read this table, so they agree on paths,
//! ports and commands. Adding an engine without a table entry is a compile error. API details are left to the clients,
//! such as `stead_incus::Dialect`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The Incus or LXD API port on every node.
pub const ENGINE_PORT: u16 = 8443;
/// The Kubernetes API port on every control plane node.
pub const KUBERNETES_PORT: u16 = 6443;
/// The Go module that identifies the Kubernetes version in an image manifest.
pub const KUBERNETES_MODULE: &str = "k8s.io/kubernetes";

/// The software that manages workloads on the nodes.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema, Default,
)]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    /// Run no engine.
    #[default]
    None,
    /// Run an Incus cluster.
    Incus,
    /// Run an LXD cluster.
    Lxd,
    /// Run a Kubernetes cluster.
    Kubernetes,
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::None => "none",
            Self::Incus => "incus",
            Self::Lxd => "lxd",
            Self::Kubernetes => "kubernetes",
        })
    }
}

/// The static properties of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EngineFacts {
    pub kind: EngineKind,
    /// The product name, for messages.
    pub title: &'static str,
    /// The name of the daemon's executable.
    pub daemon: &'static str,
    /// The packages that can provide the daemon. The package version gives the engine's version without having to run
    /// the engine.
    pub packages: &'static [&'static str],
    /// The daemon's state directory on a node.
    pub directory: &'static str,
    /// The environment variable that overrides the daemon's state directory, if there is one.
    pub directory_variable: Option<&'static str>,
    /// The paths at which the engine's Unix socket may be found on an arbitrary host, most likely first. On a Stead
    /// node, the socket is in `directory`.
    pub sockets: &'static [&'static str],
    /// The environment variable that points the engine's client to its configuration. It is the only variable that a
    /// node is allowed to include in the client configuration that it returns.
    pub client_variable: &'static str,
    /// The command that prints a trust token. The caller appends the client name. Empty for Kubernetes.
    pub client_token: &'static [&'static str],
    /// The command that runs SQL on the cluster database. The caller appends the query. Empty for Kubernetes.
    pub sql: &'static [&'static str],
    /// Kernel modules that a VM preloads, so that the daemon does not have to load them one at a time. Modules that are
    /// built in or missing are ignored.
    pub kernel_modules: &'static [&'static str],
    /// The bridge that connects instances to the same network as their node.
    pub bridge: Option<&'static str>,
    /// Hosts that the daemon polls and that no setting disables. A node resolves them to its loopback address.
    pub blocked_hosts: &'static [&'static str],
    /// The API port.
    pub port: u16,
    /// Whether nodes are divided into control planes and workers. Otherwise, all nodes are equal.
    pub control_planes: bool,
    /// The timeout for a clean node shutdown, in seconds.
    pub stop_seconds: u32,
}

/// The name of a subdirectory of the Incus or LXD state directory. The subdirectory exists while a node that has lost
/// its database is recovering its storage pool.
pub const RECOVERY_DIRECTORY: &str = "stead-recovery";
/// While a node rejoins its cluster, a placeholder member holds the node's database records. The placeholder's name is
/// the node's name plus this suffix.
pub const PARKED_SUFFIX: &str = ".recovering";
/// The cluster database tables that describe data in a member's storage pools.
pub const RECORD_TABLES: [&str; 3] = ["instances", "storage_volumes", "storage_buckets"];

/// The kernel modules needed by containers, VMs and their firewall.
const INSTANCE_MODULES: &[&str] =
    &["bridge", "veth", "tun", "nf_tables", "nft_chain_nat", "vhost_net", "vhost_vsock", "loop"];

/// The kernel modules needed by containers, the pod bridge and kube-proxy.
const CONTAINER_MODULES: &[&str] =
    &["overlay", "bridge", "br_netfilter", "veth", "nf_tables", "nft_chain_nat", "nft_masq", "nf_conntrack"];

/// The shutdown timeout for a Kubernetes node. By default, pods get 30 s of it, and the node's services get the
/// remainder.
const PODS_STOP_SECONDS: u32 = 60;

/// The shutdown timeout for an Incus or LXD node. By default, instances get 30 s of it, and the daemon gets the
/// remainder.
const INSTANCE_STOP_SECONDS: u32 = 60;

/// The shutdown timeout for a node without an engine. Its services stop in sequence, with 20 s each by default.
const PLAIN_STOP_SECONDS: u32 = 60;

/// The longest shutdown timeout of any node, in seconds.
pub const LONGEST_STOP_SECONDS: u32 = {
    let (mut longest, mut i) = (PLAIN_STOP_SECONDS, 0);
    while i < TABLE.len() {
        if TABLE[i].stop_seconds > longest {
            longest = TABLE[i].stop_seconds;
        }
        i += 1;
    }
    longest
};

/// All engines, in the order in which they are detected on a host.
const TABLE: [&EngineFacts; 3] = [&EngineFacts::INCUS, &EngineFacts::LXD, &EngineFacts::KUBERNETES];

impl EngineFacts {
    /// Incus 6 and later.
    pub const INCUS: Self = Self {
        kind: EngineKind::Incus,
        title: "Incus",
        daemon: "incusd",
        packages: &["incus-base", "incus"],
        directory: "/var/lib/incus",
        directory_variable: Some("INCUS_DIR"),
        sockets: &["/var/lib/incus/unix.socket", "/run/incus/unix.socket"],
        client_variable: "INCUS_CONF",
        client_token: &["incus", "config", "trust", "add", "--quiet", "--"],
        sql: &["incus", "admin", "sql", "global"],
        kernel_modules: INSTANCE_MODULES,
        bridge: Some("br0"),
        blocked_hosts: &[],
        port: ENGINE_PORT,
        control_planes: false,
        stop_seconds: INSTANCE_STOP_SECONDS,
    };
    /// LXD 5.0.
    pub const LXD: Self = Self {
        kind: EngineKind::Lxd,
        title: "LXD",
        daemon: "lxd",
        packages: &["lxd"],
        directory: "/var/lib/lxd",
        directory_variable: Some("LXD_DIR"),
        // The snap package keeps the socket in its own directory.
        sockets: &["/var/snap/lxd/common/lxd/unix.socket", "/var/lib/lxd/unix.socket"],
        client_variable: "LXD_CONF",
        client_token: &["lxc", "config", "trust", "add", "--quiet", "--name"],
        sql: &["lxd", "sql", "global"],
        kernel_modules: INSTANCE_MODULES,
        bridge: Some("br0"),
        // LXD downloads instance types from this server daily. The server no longer offers images to LXD.
        blocked_hosts: &["images.linuxcontainers.org"],
        port: ENGINE_PORT,
        control_planes: false,
        stop_seconds: INSTANCE_STOP_SECONDS,
    };

    /// Kubernetes 1.37.
    pub const KUBERNETES: Self = Self {
        kind: EngineKind::Kubernetes,
        title: "Kubernetes",
        daemon: "kubelet",
        packages: &[KUBERNETES_MODULE],
        directory: "/var/lib/kubernetes",
        directory_variable: None,
        // The Kubernetes API is served only over TCP.
        sockets: &[],
        client_variable: "KUBECONFIG",
        client_token: &[],
        sql: &[],
        kernel_modules: CONTAINER_MODULES,
        bridge: None,
        blocked_hosts: &[],
        port: KUBERNETES_PORT,
        control_planes: true,
        stop_seconds: PODS_STOP_SECONDS,
    };

    /// Returns all engines, in the order in which they are detected on a host.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        TABLE.into_iter()
    }
    /// Returns the path of the daemon's Unix socket on a node.
    pub fn node_socket(&self) -> String {
        format!("{}/unix.socket", self.directory)
    }
}

impl EngineKind {
    pub fn is_none(&self) -> bool {
        *self == Self::None
    }
    /// Returns the engine's static properties, or `None` for [`EngineKind::None`].
    pub fn facts(self) -> Option<&'static EngineFacts> {
        match self {
            Self::None => None,
            Self::Incus => Some(&EngineFacts::INCUS),
            Self::Lxd => Some(&EngineFacts::LXD),
            Self::Kubernetes => Some(&EngineFacts::KUBERNETES),
        }
    }
    /// Returns whether the engine's clusters consist of control planes and workers.
    pub fn has_control_planes(self) -> bool {
        self.facts().is_some_and(|f| f.control_planes)
    }
    /// Returns the timeout for a clean node shutdown, in seconds.
    pub fn stop_seconds(self) -> u32 {
        self.facts().map_or(PLAIN_STOP_SECONDS, |f| f.stop_seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns every engine that a cluster file can name.
    fn kinds() -> Vec<EngineKind> {
        let schema = serde_json::to_value(schemars::schema_for!(EngineKind)).unwrap();
        let variants = schema["oneOf"].as_array().unwrap().iter().map(|v| v["const"].clone());
        variants.map(|word| serde_json::from_value(word).unwrap()).collect()
    }

    #[test]
    fn every_engine_has_one_table_entry() {
        let kinds = kinds();
        assert!(kinds.contains(&EngineKind::None) && kinds.len() > 1, "{kinds:?}");
        for kind in kinds {
            let rows: Vec<_> = EngineFacts::all().filter(|f| f.kind == kind).collect();
            match kind.facts() {
                None => assert!(kind.is_none() && rows.is_empty(), "{kind}"),
                Some(facts) => assert_eq!((facts.kind, rows), (kind, vec![facts]), "{kind}"),
            }
        }
    }

    #[test]
    fn engines_have_distinct_paths_and_variables() {
        for (i, a) in EngineFacts::all().enumerate() {
            assert!(a.sockets.is_empty() || a.sockets.contains(&a.node_socket().as_str()), "{}", a.title);
            for b in EngineFacts::all().skip(i + 1) {
                assert_ne!(a.daemon, b.daemon);
                assert_ne!(a.directory, b.directory);
                assert_ne!(a.client_variable, b.client_variable);
                assert!(!a.sockets.iter().any(|s| b.sockets.contains(s)), "{} {}", a.title, b.title);
            }
        }
    }
}
