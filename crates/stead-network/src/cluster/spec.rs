//! The stored spec and state of a cluster's host network.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};
use stead_core::{
    ClusterName, MacAddress, NodeName,
    format::{Format, Stored},
};
use stead_spec::Publish;

/// Returns the DNS domain of a cluster. ICANN has reserved `internal` for private use, whereas the cluster's name alone
/// may be a public top-level domain.
pub fn domain(cluster: impl std::fmt::Display) -> String {
    format!("{cluster}.internal")
}

/// A cluster's network on this host. Stored as `<dir>/network.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostNetworkSpec {
    /// The cluster's name, from which its [`domain`] follows.
    pub cluster: ClusterName,
    /// The name that takes the place of `cluster` in DNS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_name: Option<ClusterName>,
    /// The network's directory (mode 0700). It holds `network.json`, `lock`, `state.json`, `dnsmasq.conf`,
    /// `dnsmasq.log` and `supervisor.log`.
    pub dir: PathBuf,
    pub bridges: Vec<BridgeSpec>,
    /// The published ports, which listen in the host's network namespace.
    pub publish: Vec<PublishTarget>,
    /// The services that the host offers to the nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<HostService>,
    /// The ranges on the bridges that the host gets routes to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_routes: Vec<IpNet>,
}

impl Stored for HostNetworkSpec {
    const FORMAT: Format = Format::implicit("network spec");
}

impl HostNetworkSpec {
    pub(crate) fn name_in_dns(&self) -> &ClusterName {
        self.dns_name.as_ref().unwrap_or(&self.cluster)
    }

    /// Name of the network namespace, as `ip netns` lists it.
    pub fn netns(&self) -> String {
        format!("stead-{}", self.cluster)
    }

    pub(super) fn has_nat(&self) -> bool {
        self.bridges.iter().any(|bridge| bridge.nat)
    }
}

/// A bridge in the cluster's network namespace.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BridgeSpec {
    /// The network's name, which is also the bridge's interface name.
    pub name: String,
    /// The host's addresses on the bridge, such as 10.88.0.1/24 and fd88::1/64.
    pub addresses: Vec<IpNet>,
    pub mtu: u16,
    /// Whether to serve DHCP and router advertisements.
    pub dhcp: bool,
    /// Whether the bridge has egress through NAT on the host.
    pub nat: bool,
    /// The nodes' fixed addresses. They get DNS records and are excluded from the DHCP range.
    pub hosts: Vec<HostEntry>,
    /// Address ranges that are excluded from the DHCP range, because they are not managed by dnsmasq.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reserved: Vec<IpNet>,
}

/// A node's fixed addresses on a bridge.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostEntry {
    pub name: NodeName,
    pub mac: MacAddress,
    pub addresses: Vec<IpAddr>,
}

/// A service that listens inside the cluster's network namespace and connects from the host's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostService {
    /// One of the host's addresses on a bridge.
    pub listen: SocketAddr,
    pub target: ServiceTarget,
}

/// What a [`HostService`] does with a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ServiceTarget {
    /// Forwards it to a server on the host's loopback interface.
    Loopback { host: String, port: u16 },
    /// Serves the pull-through image cache. The settings are in a separate file, because they contain secrets.
    ImageCache { settings: PathBuf },
}

/// A published port and its resolved target.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishTarget {
    /// The entry as written in the cluster file.
    pub publish: Publish,
    /// The target address inside the cluster's network namespace.
    pub target: SocketAddr,
    /// Equivalent targets, used when the main target does not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<SocketAddr>,
    /// A file with the client [`Identity`](stead_agent::Identity), for a target that requires mutual TLS. Connections
    /// to the target are then encrypted, but connections to the published port are not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<PathBuf>,
    /// If set, connections avoid and leave a target whose engine is offline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<ApiProbe>,
}

/// How to query the agents of a published port's targets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApiProbe {
    /// The file with the operator's [`Identity`](stead_agent::Identity).
    pub identity: PathBuf,
    /// The node of each target, starting with the main one.
    pub nodes: Vec<NodeName>,
}

/// The state that the network's supervisor writes to `<dir>/state.json`. It is valid only while the supervisor holds
/// the lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkState {
    pub supervisor_pid: i32,
    /// Whether dnsmasq responds and all published ports are listening.
    pub ready: bool,
    /// The bound address of each published port, with port 0 resolved, in spec order.
    pub listening: Vec<SocketAddr>,
    /// The number of completed attempts to apply `network.json`. The supervisor makes one at startup and one per
    /// SIGHUP.
    pub attempts: u32,
    /// The SHA-256 of the spec that this state describes.
    pub spec_digest: String,
    /// The error from the last attempt, if it failed.
    pub error: Option<String>,
    /// The supervisor's [`SUPERVISOR_VERSION`]; 0 for releases that did not record it.
    #[serde(default)]
    pub supervisor_version: u32,
    /// Why the last reload could not read `network.json`. The supervisor keeps serving the previous spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reload_error: Option<String>,
}

/// The version of this release's network supervisor. `up` replaces a supervisor with a lower version, so increase it
/// whenever the supervisor's behaviour or [`HostNetworkSpec`] changes.
pub const SUPERVISOR_VERSION: u32 = 7;

impl NetworkState {
    /// Returns whether the supervisor is from an older release.
    pub fn is_outdated(&self) -> bool {
        self.supervisor_version < SUPERVISOR_VERSION
    }
}

impl Stored for NetworkState {
    const FORMAT: Format = Format::new("network state");
}
