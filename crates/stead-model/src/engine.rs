//! The table of engines: what is known of each kind without asking it.
//!
//! Facts only, no effects, so that everyone who meets an engine (the node, the cluster, `stead fleet`, the OpenNebula
//! driver) reads the same row. How its API is spoken is a crate's own affair: `stead_incus::Dialect` for Incus and LXD. A
//! kind without a row does not compile.

use crate::{
    cluster::EngineKind,
    kubernetes::{API_PORT, MODULE},
    node::ENGINE_PORT,
};

/// One row: the facts of one kind of engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EngineFacts {
    /// Which.
    pub kind: EngineKind,
    /// Its name as its makers write it.
    pub title: &'static str,
    /// Name of its daemon's executable.
    pub daemon: &'static str,
    /// The packages that may have its daemon, by whose version the engine's is known before it runs.
    pub packages: &'static [&'static str],
    /// Where the daemon keeps its state in a node.
    pub directory: &'static str,
    /// Environment variable by which the daemon is told of another directory, if there is one.
    pub directory_variable: Option<&'static str>,
    /// Where its unix socket may be on any host, most likely first. In a node it is the one in `directory`.
    pub sockets: &'static [&'static str],
    /// Environment variable by which its stock client is told of its configuration: the only one that a node may set
    /// for a client.
    pub client_variable: &'static str,
    /// The command by which its stock client prints a token for another client, whose name follows. None for Kubernetes.
    pub client_token: &'static [&'static str],
    /// The command that runs SQL on its cluster's database; the query follows. None for Kubernetes.
    pub sql: &'static [&'static str],
    /// Kernel modules that a VM loads before the daemon starts, so that it need not wait for them one by one. A kernel
    /// that has them built in, or an image without, is no worse off.
    pub kernel_modules: &'static [&'static str],
    /// Bridge of each of its nodes, on which instances are beside the node itself.
    pub bridge: Option<&'static str>,
    /// Port of its API.
    pub port: u16,
    /// Whether some nodes, the control planes, run the cluster, and the others are only its workers. Otherwise all nodes
    /// are alike.
    pub control_planes: bool,
    /// Seconds for a clean stop of one of its nodes.
    pub stop_seconds: u32,
}

/// Directory below that of Incus or LXD. It exists while the node recovers a pool whose database it has lost.
pub const RECOVERY_DIRECTORY: &str = "stead-recovery";
/// Appended to a node's name, it names the placeholder member that owns the node's records while the node rejoins.
pub const PARKED_SUFFIX: &str = ".recovering";
/// The tables of the cluster's database whose rows describe data in a member's pools.
pub const RECORD_TABLES: [&str; 3] = ["instances", "storage_volumes", "storage_buckets"];

/// What containers, VMs as instances, and their firewall need.
const INSTANCE_MODULES: &[&str] =
    &["bridge", "veth", "tun", "nf_tables", "nft_chain_nat", "vhost_net", "vhost_vsock", "loop"];

/// What containers, the bridge of a node's pods, and the Services' rules need.
const CONTAINER_MODULES: &[&str] =
    &["overlay", "bridge", "br_netfilter", "veth", "nf_tables", "nft_chain_nat", "nft_masq", "nf_conntrack"];

/// Pods get 30 s by default; the services of the node need the rest.
const PODS_STOP_SECONDS: u32 = 60;

/// Instances get 30 s by default; the daemon itself needs the rest.
const INSTANCE_STOP_SECONDS: u32 = 60;

/// Seconds for a clean stop of a node without an engine: its services get 20 s each by default, in an order.
const PLAIN_STOP_SECONDS: u32 = 60;

/// Seconds after which a node with any engine, or without one, has stopped cleanly.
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

/// Every engine, in the order in which a host is searched for one.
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
        // As a snap it keeps it in the snap's own directory.
        sockets: &["/var/snap/lxd/common/lxd/unix.socket", "/var/lib/lxd/unix.socket"],
        client_variable: "LXD_CONF",
        client_token: &["lxc", "config", "trust", "add", "--quiet", "--name"],
        sql: &["lxd", "sql", "global"],
        kernel_modules: INSTANCE_MODULES,
        bridge: Some("br0"),
        port: ENGINE_PORT,
        control_planes: false,
        stop_seconds: INSTANCE_STOP_SECONDS,
    };

    /// Kubernetes 1.37.
    pub const KUBERNETES: Self = Self {
        kind: EngineKind::Kubernetes,
        title: "Kubernetes",
        daemon: "kubelet",
        packages: &[MODULE],
        directory: "/var/lib/kubernetes",
        directory_variable: None,
        // Its API is served on a port only.
        sockets: &[],
        client_variable: "KUBECONFIG",
        client_token: &[],
        sql: &[],
        kernel_modules: CONTAINER_MODULES,
        bridge: None,
        port: API_PORT,
        control_planes: true,
        stop_seconds: PODS_STOP_SECONDS,
    };

    /// Every engine, in the order in which a host is searched for one.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        TABLE.into_iter()
    }
    /// The daemon's unix socket in a node.
    pub fn node_socket(&self) -> String {
        format!("{}/unix.socket", self.directory)
    }
}

impl EngineKind {
    /// Its row; `None` for [`EngineKind::None`].
    pub fn facts(self) -> Option<&'static EngineFacts> {
        match self {
            Self::None => None,
            Self::Incus => Some(&EngineFacts::INCUS),
            Self::Lxd => Some(&EngineFacts::LXD),
            Self::Kubernetes => Some(&EngineFacts::KUBERNETES),
        }
    }
    /// Whether its clusters consist of control planes and workers.
    pub fn has_control_planes(self) -> bool {
        self.facts().is_some_and(|f| f.control_planes)
    }
    /// Seconds for a clean stop of a node with this engine, or without one.
    pub fn stop_seconds(self) -> u32 {
        self.facts().map_or(PLAIN_STOP_SECONDS, |f| f.stop_seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every kind that a cluster file may name.
    fn kinds() -> Vec<EngineKind> {
        let schema = serde_json::to_value(schemars::schema_for!(EngineKind)).unwrap();
        let variants = schema["oneOf"].as_array().unwrap().iter().map(|v| v["const"].clone());
        variants.map(|word| serde_json::from_value(word).unwrap()).collect()
    }

    #[test]
    fn every_kind_has_one_row() {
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
    fn rows_do_not_share_what_tells_engines_apart() {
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
