//! The cluster file, which describes a cluster's nodes, networks and engine: its parsing, validation and defaults, and the
//! converter for kind's files. This crate performs no I/O.

mod check;
mod containers;
mod engine_networks;
pub mod fault_rule;
mod gateways;
mod home;
pub mod kind;
mod kubernetes;
pub mod lab;
mod limits;
mod link_numbers;
pub mod metal;
mod mounts;
#[cfg(test)]
mod parser_tests;
mod partition;
mod resolve;
mod ssh;
pub mod template;
pub mod topology;
mod unused;

pub use fault_rule::{FaultRule, Targets};
pub use kubernetes::{ClusterOptions, Cni, CniManifests, IpFamily, Kubernetes, NodeOptions, registries};
pub use lab::{LinkRule, Naming, Role, RoleCounts, RouteRule};
pub use mounts::Mount;
pub use partition::separation;
pub use resolve::{NicKind, ResolvedNic, ResolvedNode};
use stead_core::KeyError;
use stead_core::engine::EngineKind;
use stead_spec::{Backend, BackendChoice, DATA_SERIAL, DiskRole, Engine, Publish, node::BondMode};
pub use topology::Topology;

use ipnet::{Ipv4Net, Ipv6Net};
use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, MapAccess as _, Unexpected},
};
use serde_untagged::UntaggedEnumVisitor;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};
use stead_core::{
    Bytes, Memory,
    names::{ClusterName, ImageName, MacAddress, NodeName, RemoteName},
    parameters::Parameters,
    text::{self, SpecError},
};
use stead_spec::{
    preseed,
    pressure::Pressure,
    recipe::{OverlaySource, Scalar, Service},
};

/// Maximum number of nodes in a cluster. A Linux bridge has at most 1023 ports (`BR_MAX_PORTS`).
pub const MAX_NODES: u32 = 1000;

/// A cluster file, which describes a cluster's nodes, networks and engine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterSpec {
    /// The name of the cluster. Its DNS domain is `NAME.internal`.
    pub name: ClusterName,
    /// Default values for each `$(NAME)` in this file. `--set NAME=VALUE` and a scenario's `parameters` override them.
    // Empty once the file has been read.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, Scalar>,
    /// The name of the image that the nodes boot. A missing built-in image is pulled or built. Any other
    /// image must exist in the local image store.
    pub image: ImageName,
    /// The nodes: a count (named node1, node2, …), a count per role, or a list of nodes.
    pub nodes: Nodes,
    /// Settings for each node role, keyed by role name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub roles: BTreeMap<NodeName, Role>,
    /// The scheme for naming and numbering nodes.
    #[serde(default, skip_serializing_if = "Naming::is_plain")]
    pub naming: Naming,
    /// The default backend and resources for every node.
    #[serde(default)]
    pub machine: MachineDefaults,
    /// The cluster's networks. Defaults to one private network named `lan`, or to `net0`, `net1` and `net2`
    /// with `naming: xcluster`. The agents use the first network.
    #[serde(default)]
    pub networks: Vec<Network>,
    /// Point-to-point links between pairs of nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkRule>,
    /// Address templates for networks and links that have no prefix, such as `192.168.{net}.{index}/24`. At most one
    /// per address family.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Faults to inject. Their times are relative to the moment the cluster is up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<FaultRule>,
    /// What the nodes observe of their services, for faults and checks. `stead test` adds what its scenario needs.
    #[serde(default, skip_serializing_if = "stead_spec::faults::Watch::is_empty")]
    pub watch: stead_spec::faults::Watch,
    /// The engine to run. Defaults to the image's engine.
    #[serde(default)]
    pub engine: Option<Engine>,
    /// Kubernetes options. Valid only if the engine is `kubernetes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<Kubernetes>,
    /// Overlays to apply on top of the image at boot, in order.
    #[serde(default)]
    pub overlays: Vec<OverlaySource>,
    /// Directories and files of this host to share with the nodes. Requires the `namespace` or `qemu` backend.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    /// Kernel parameters (sysctls) to set on every node.
    #[serde(default)]
    pub sysctl: BTreeMap<String, Scalar>,
    /// Services to run on every node, in addition to the image's services.
    #[serde(default)]
    pub services: Vec<Service>,
    /// OpenSSH public keys that may log in as root on every node. The image needs the package `openssh-server`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ssh_authorized_keys: Vec<String>,
    /// Node ports to forward from this host, such as `127.0.0.1:8443:node1:8443`. Use `any` as the node name to forward
    /// to any reachable node. Append `/udp` for a UDP port.
    #[serde(default)]
    pub publish: Vec<Publish>,
    /// The HTTP proxy for the nodes' services and container runtime: a mapping, `environment` or `none`. By default, a
    /// cluster with NAT keeps the proxy of the environment in which it was created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_proxy: Option<stead_core::http_proxy::ProxyChoice>,
}

/// A node count, a count per role, or a list of nodes.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Nodes {
    /// The number of nodes. They are named node1 to nodeN.
    Count(u32),
    /// The number of nodes in each role.
    Roles(RoleCounts),
    /// A list of named nodes, each with its own settings.
    List(Vec<NodeEntry>),
}

/// Describes the accepted forms of [`Nodes`] in error messages.
const NODES: &str = "a node count, a count per role, or a list of nodes";

impl<'de> Deserialize<'de> for Nodes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting(NODES)
            .u32(|n| Ok(Self::Count(n)))
            .string(|text| {
                text.parse().map(Self::Count).map_err(|_| Error::invalid_type(Unexpected::Str(text), &NODES))
            })
            .seq(|list| list.deserialize().map(Self::List))
            .map(|mut roles| {
                let mut counts = Vec::new();
                while let Some(count) = roles.next_entry::<NodeName, u32>()? {
                    counts.push(count);
                }
                Ok(Self::Roles(RoleCounts(counts)))
            })
            .deserialize(deserializer)
    }
}

/// A node with its own settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeEntry {
    /// The node's name.
    pub name: NodeName,
    /// The node's role. Defaults to `node`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<NodeName>,
    /// Overrides individual keys of the cluster's `machine` section.
    #[serde(default)]
    pub machine: MachineDefaults,
    /// Overlays for this node, in addition to the cluster's overlays.
    #[serde(default)]
    pub overlays: Vec<OverlaySource>,
    /// Static IP addresses. Those in a network replace all of the node's automatically assigned addresses on that network.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// The MAC address on the first network. Set this to identify a bare-metal machine for `stead cluster serve`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<MacAddress>,
    /// The MAC addresses on further networks, keyed by network name. On bare metal, they identify the interfaces.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub macs: BTreeMap<String, MacAddress>,
    /// The hostname, if it is not the node's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Further names of the node, in /etc/hosts of the nodes that share a network with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// Like `aliases`, for the nodes on one network, keyed by network name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub network_aliases: BTreeMap<String, Vec<String>>,
    /// Earlier nodes of the list, whose services must be ready before `stead up` starts this one. Requires `engine: none`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<NodeName>,
    /// Static routes for this node. They override role routes and computed routes to the same destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteRule>,
}

/// A machine's backend and resources. All keys are optional.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct MachineDefaults {
    /// The backend that runs the machine, or `auto`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<BackendChoice>,
    /// The number of CPUs. Defaults to 2 for VMs. With the namespace backend, this is a CPU time limit and
    /// defaults to unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    /// The memory size, or a percentage of the host's memory. Defaults to 2GiB for VMs and to unlimited for
    /// the namespace backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
    /// Disks to attach. Each is a sparse file that is created blank by the first `stead up` and deleted by `stead
    /// down`. A node that runs an engine gets a data disk if the list has none, by default of 20GiB. `[]` means no disks
    /// at all, so that a restart erases the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<Vec<Disk>>,
    /// Whether to store changes to the root filesystem on the `data` disk instead of in memory. Defaults to
    /// true for Kubernetes nodes with such a disk, which then keep their `hostPath` volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persistent_root: Option<bool>,
    /// Whether to restore machines from a boot snapshot instead of booting the kernel. The snapshot is
    /// created on first use. Requires the `qemu` or `firecracker` backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork: Option<bool>,
    /// Additional kernel command-line arguments. Valid only for backends that boot their own kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel_arguments: Option<Vec<String>>,
    /// The model of the network interfaces. Defaults to `virtio`. Other models require `backend: qemu`, and an image whose
    /// kernel has their driver, such as `metal` or `kubernetes-metal`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nic_model: Option<stead_spec::NicModel>,
    /// The remote cluster to run on, as named with `stead fleet trust`. Requires `backend: incus`, and must be the same
    /// for all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteName>,
    /// Whether to use privileged containers, in which root is also root on the host. Requires `backend: incus`.
    /// Kubernetes needs this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub privileged: Option<bool>,
}

/// The first two bytes of generated MAC addresses.
pub const GENERATED_MAC_PREFIX: [u8; 2] = [0x02, 0xad];

/// A disk attached to a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Disk {
    /// The disk's name: up to 20 letters, digits and '-'. It is also the serial number, unless the role is `data`. With
    /// `backend: metal`, it may have 64 characters, including '_' and '.'.
    pub name: String,
    /// The disk size, such as `10GiB`.
    pub size: Bytes,
    /// What the disk is used for.
    #[serde(default)]
    pub role: DiskRole,
}

impl Disk {
    /// Returns the serial number that the node uses to find the disk.
    pub fn serial(&self) -> &str {
        if self.role == DiskRole::Data { DATA_SERIAL } else { &self.name }
    }
    /// Returns whether the disk stores the engine's state.
    pub fn stores_state(&self) -> bool {
        self.serial() == DATA_SERIAL
    }
}

/// A network. It is a bridge in the cluster's network namespace, or a VLAN or bond if `over` is set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Network {
    /// The network's name, at most 10 characters long.
    pub name: String,
    /// The IPv4 prefix, from /8 to /28, or to /30 with `host: 0`. The host uses the first address unless
    /// `host` is set. Omit the key to disable IPv4. A network with neither `ipv4` nor `ipv6` takes its
    /// prefixes from the `addresses` templates. The default network uses 10.88.0.0/24, or 10.88.0.0/20 for
    /// more than 200 nodes.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub ipv4: Option<Ipv4Net>,
    /// The IPv6 prefix. It must be a /64, or may be longer if DHCP is off. Omit the key to disable IPv6,
    /// unless the `addresses` templates apply. The default network uses fd88::/64.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub ipv6: Option<Ipv6Net>,
    /// The MTU in bytes, at least 1280. Defaults to 1500, or for a VLAN or bond to the MTU of the first
    /// network in `over`. With `backend: incus`, it defaults to 1400.
    #[serde(default)]
    pub mtu: Option<u16>,
    /// Whether the host provides NAT for outgoing connections. Defaults to false.
    #[serde(default)]
    pub nat: bool,
    /// Whether dnsmasq serves DHCP and router advertisements in addition to DNS. Defaults to true. DHCP is
    /// always off if the host has no address on the network, or if an `addresses` template gives it an IPv6 prefix
    /// other than a /64.
    #[serde(default = "default_true")]
    pub dhcp: bool,
    /// The nodes and roles attached to this network. Defaults to all nodes.
    #[serde(default)]
    pub nodes: Option<Vec<NodeName>>,
    /// Whether the engine's members have their addresses on this network. Each member must be on exactly one such network.
    /// By default, Kubernetes uses the networks that its nodes share with routers. Without such networks, and for Incus and
    /// LXD, the default is the first network.
    #[serde(
        default,
        deserialize_with = "engine_networks::only_true",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub engine: bool,
    /// The host part of this host's address on the network. Defaults to 1, or to 250 with `naming: xcluster`.
    /// If set to 0, the host has no address and serves neither DNS nor DHCP on this network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<u32>,
    /// The nodes' default gateways, at most one per address family. Defaults to the host's addresses with `nat`, and on
    /// the first network of a bare-metal cluster. An empty list means no gateway.
    #[serde(default, deserialize_with = "gateways::addresses", skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "lab::one_or_more_schema")]
    pub gateway: Option<Vec<IpAddr>>,
    /// Up to three DNS servers to use instead of the host's addresses on this network.
    #[serde(default, deserialize_with = "gateways::addresses", skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "lab::one_or_more_schema")]
    pub nameservers: Option<Vec<IpAddr>>,
    /// Whether the nodes get no addresses on this network, even if there is an `addresses` template.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unnumbered: bool,
    /// For a VLAN, the parent network. For a bond, the networks to aggregate. No bridge is created if this is set.
    #[serde(default, deserialize_with = "lab::one_or_more", skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "lab::one_or_more_schema")]
    pub over: Vec<String>,
    /// The VLAN ID on the parent network, from 1 to 4094.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// The bonding mode. Defaults to `active-backup`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bond: Option<BondMode>,
    #[serde(skip)]
    pub(crate) positional: lab::Positional,
}

fn default_true() -> bool {
    true
}

/// The error for trying to remove IPv6 from a cluster in which a network has no IPv4 prefix. It holds the name of that
/// network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("network {0} is IPv6-only")]
pub struct Ipv6OnlyNetwork(pub String);

impl ClusterSpec {
    /// Parses and validates a cluster file. Errors include the file name, line and key.
    pub fn from_yaml(file: &str, yaml: &str) -> Result<Self, SpecError> {
        Self::with_parameters(file, yaml, &mut Parameters::default())
    }

    /// Like [`Self::from_yaml`], with values that override the file's `parameters`.
    pub fn with_parameters(file: &str, yaml: &str, parameters: &mut Parameters) -> Result<Self, SpecError> {
        let yaml = &parameters.substitute(file, yaml)?;
        let mut spec: Self = text::from_yaml(file, yaml)?;
        spec.parameters.clear();
        if let Some(Engine::Full(options)) = &mut spec.engine
            && !options.preseed.is_null()
        {
            options.preseed = preseed::parse_raw(file, yaml)?;
        }
        limits::check_lists(&spec)
            .map_err(|KeyError { key, reason }| SpecError::for_key(file, yaml, &key, reason))?;
        let links = spec.links.len();
        lab::normalize(&mut spec)
            .and_then(|()| spec.check())
            .and_then(|()| spec.check_load_balancer_ranges())
            .map_err(|KeyError { key, reason }| {
                // Links were appended to `networks`, so map errors in those networks back to `links`.
                let first = spec.networks.len().saturating_sub(links);
                let of_link = (0..links).find_map(|at| {
                    Some(format!("links[{at}]{}", key.strip_prefix(&format!("networks[{}]", first + at))?))
                });
                SpecError::for_key(file, yaml, &of_link.unwrap_or(key), reason)
            })?;
        Ok(spec)
    }

    /// Validates the rules that the types cannot express.
    pub fn check(&self) -> Result<(), KeyError> {
        let fail = |key: &str, reason: String| Err(KeyError::new(key, reason));
        match &self.nodes {
            Nodes::Count(n) if *n == 0 || *n > MAX_NODES => {
                return fail("nodes", format!("{n} is not between 1 and {MAX_NODES}"));
            }
            Nodes::Roles(RoleCounts(counts)) => {
                let sum: u64 = counts.iter().map(|(_, count)| u64::from(*count)).sum();
                if sum == 0 || sum > u64::from(MAX_NODES) {
                    return fail(
                        "nodes",
                        format!("the total of {sum} nodes is not between 1 and {MAX_NODES}"),
                    );
                }
            }
            Nodes::List(l) if l.is_empty() || l.len() > MAX_NODES as usize => {
                return fail(
                    "nodes",
                    format!("the list has {} nodes, but must have between 1 and {MAX_NODES}", l.len()),
                );
            }
            _ => {}
        }
        limits::check_lists(self)?;
        limits::check_totals(self)?;
        let names = self.node_names();
        let known: BTreeSet<NodeName> =
            self.names_and_roles().into_iter().flat_map(|(name, role)| [name, role]).collect();
        let mut seen = BTreeSet::new();
        if let Some(twice) = names.iter().find(|n| !seen.insert(*n)) {
            return fail("nodes", format!("{twice} is listed twice"));
        }
        let mut nets = BTreeSet::new();
        for (i, n) in self.networks.iter().enumerate() {
            let of = |key: &str| format!("networks[{i}].{key}");
            let ok = !n.name.is_empty()
                && n.name.len() <= lab::MAX_NETWORK_NAME
                && n.name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
            if !ok {
                return fail(
                    "networks",
                    format!("network name {:?} must be 1 to 10 characters of a-z, 0-9 and '-'", n.name),
                );
            }
            if !nets.insert(&n.name) {
                return fail("networks", format!("network {} is listed twice", n.name));
            }
            let has_two_nodes =
                |listed: &Vec<NodeName>| listed.len() == 2 && listed.iter().all(|x| seen.contains(x));
            let is_cable = n.host == Some(0) && n.nodes.as_ref().is_some_and(has_two_nodes);
            let longest = match n.host {
                Some(0) if is_cable => 31,
                Some(0) => 30,
                _ => 28,
            };
            if n.ipv4.is_some_and(|p| p.prefix_len() > longest || p.prefix_len() < 8) {
                return fail(
                    &of("ipv4"),
                    format!("the prefix length of network {} must be 8 to {longest}", n.name),
                );
            }
            let without_dhcp = if is_cable { 127 } else { 126 };
            let longest = if n.dhcp { 64 } else { without_dhcp };
            if n.ipv6.is_some_and(|p| !(64..=longest).contains(&p.prefix_len())) {
                let lengths = match n.dhcp {
                    true => format!("64 (up to {without_dhcp} with `dhcp: false`)"),
                    false => format!("64 to {without_dhcp}"),
                };
                return fail(
                    &of("ipv6"),
                    format!("the prefix length of network {} must be {lengths}", n.name),
                );
            }
            if n.mtu.is_some_and(|m| m < 1280) {
                return fail(&of("mtu"), format!("the MTU of network {} must be at least 1280", n.name));
            }
            let is_known = |x: &NodeName| known.contains(x) || self.has_role(x);
            if let Some(unknown) = n.nodes.iter().flatten().find(|x| !is_known(x)) {
                return fail(
                    &of("nodes"),
                    format!(
                        "network {} lists {unknown}, which is not a node or role of this cluster",
                        n.name
                    ),
                );
            }
            // For a network that lists its nodes, the `check` module validates each node's address instead.
            if let Some(v4) = n.ipv4.filter(|_| n.nodes.is_none())
                && u64::from(names.len() as u32) + 10 > (1u64 << (32 - v4.prefix_len()))
            {
                return fail(
                    &of("ipv4"),
                    format!("network {} ({v4}) is too small for {} nodes", n.name, names.len()),
                );
            }
        }
        if self.networks.first().is_some_and(|n| n.ipv4.is_none() && n.ipv6.is_none()) {
            return fail(
                "networks",
                "the first network must have `ipv4` or `ipv6`, because Stead connects to the nodes over it"
                    .to_owned(),
            );
        }
        if self.networks.first().is_some_and(|n| n.nodes.is_some()) && !self.has_only_containers() {
            return fail(
                "networks",
                "the first network cannot have `nodes`, because every node is attached to it".to_owned(),
            );
        }
        if let Some(p) = self.publish.iter().find(|p| !p.is_any() && !names.contains(&p.node)) {
            return fail("publish", format!("{} is not a node of this cluster", p.node));
        }
        // A disk's name is its serial number, which virtio limits to 20 bytes.
        let (max_length, punctuation) = if self.is_bare_metal() { (64, "-_.") } else { (20, "-") };
        for node in self.resolve() {
            let mut disks = BTreeSet::new();
            for d in &node.disks {
                if !(1..=max_length).contains(&d.name.len())
                    || d.name.starts_with('.')
                    || !d.name.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
                {
                    let allowed = format!("1 to {max_length} letters, digits and '{punctuation}'");
                    return fail("disks", format!("disk name {:?} must be {allowed}", d.name));
                }
                if d.name.starts_with("layer") || d.name == "spec" || !disks.insert(&d.name) {
                    return fail("disks", format!("disk name {:?} is reserved or used twice", d.name));
                }
                if d.size < Bytes::mib(128) || d.size > Bytes(1 << 46) {
                    return fail(
                        "disks",
                        format!("disk {}: size {} is not between 128MiB and 64TiB", d.name, d.size),
                    );
                }
            }
            for role in [DiskRole::Data, DiskRole::Storage] {
                if node.disks.iter().filter(|d| d.role == role).count() > 1 {
                    return fail(
                        "disks",
                        format!("{} has more than one disk with role {role:?}", node.name).to_lowercase(),
                    );
                }
            }
            let is_taken = |d: &&Disk| {
                d.role == DiskRole::Storage || node.disks.iter().filter(|d| d.stores_state()).count() > 1
            };
            if let Some(d) = node.disks.iter().filter(|d| d.name == DATA_SERIAL).find(is_taken) {
                return fail(
                    "disks",
                    format!("disk name {} is reserved for the disk with `role: data`", d.name),
                );
            }
            if node.persistent_root && !node.disks.iter().any(|d| d.role == DiskRole::Data) {
                return fail(
                    "persistent_root",
                    format!("{} needs a disk with `role: data` to store its root filesystem", node.name),
                );
            }
        }
        check::check(self)?;
        registries::check(self)?;
        mounts::check(self)
    }

    /// Returns the engine, if the file specifies one.
    pub fn engine_kind(&self) -> Option<EngineKind> {
        self.engine.as_ref().map(|e| match e {
            Engine::Kind(k) => *k,
            Engine::Full(o) => o.kind,
        })
    }

    /// Returns whether the host must route the load balancer ranges to the cluster.
    pub fn has_host_routes(&self) -> bool {
        self.kubernetes.as_ref().is_some_and(|options| options.host_routes)
    }

    /// Returns the user's preseed, or null if there is none.
    pub fn preseed(&self) -> serde_json::Value {
        match &self.engine {
            Some(Engine::Full(o)) => o.preseed.clone(),
            _ => serde_json::Value::Null,
        }
    }

    /// Returns the memory pressure policy, if one is configured.
    pub fn pressure(&self) -> Option<Pressure> {
        self.engine.as_ref()?.pressure()
    }

    /// Removes all IPv6 prefixes and addresses, for a host without IPv6. Returns whether there were any.
    pub fn remove_ipv6(&mut self) -> Result<bool, Ipv6OnlyNetwork> {
        let mut had = false;
        for network in self.networks.iter_mut().filter(|n| n.ipv6.is_some()) {
            if network.ipv4.is_none() {
                return Err(Ipv6OnlyNetwork(network.name.clone()));
            }
            network.ipv6 = None;
            had = true;
        }
        if let Nodes::List(nodes) = &mut self.nodes {
            nodes.iter_mut().for_each(|node| node.addresses.retain(IpAddr::is_ipv4));
        }
        Ok(had)
    }

    /// Returns every file that the cluster file references, as a pair of the YAML key path and the file path. File
    /// paths are relative to the cluster file.
    pub fn files(&self) -> Vec<(String, String)> {
        let mut files = Vec::new();
        let mut overlays = |key: &str, all: &[OverlaySource]| {
            for (i, options) in all.iter().map(OverlaySource::options).enumerate() {
                files.push((format!("{key}[{i}]"), options.path));
                files.extend(options.inputs.into_iter().map(|input| (format!("{key}[{i}].inputs"), input)));
                files.extend(options.search.into_iter().map(|dir| (format!("{key}[{i}].search"), dir)));
            }
        };
        overlays("overlays", &self.overlays);
        for (name, role) in &self.roles {
            overlays(&format!("roles.{name}.overlays"), &role.overlays);
        }
        if let Nodes::List(nodes) = &self.nodes {
            for (i, node) in nodes.iter().enumerate() {
                overlays(&format!("nodes[{i}].overlays"), &node.overlays);
            }
        }
        files.extend(self.kubernetes.iter().flat_map(registries::ca_files));
        for (key, paths) in self.kubernetes.iter().flat_map(Kubernetes::manifests_by_key) {
            files.extend(paths.iter().enumerate().map(|(i, path)| (format!("{key}[{i}]"), path.clone())));
        }
        let plugins = self.kubernetes.iter().flat_map(|kubernetes| kubernetes.cni_plugins.iter().enumerate());
        files.extend(plugins.map(|(i, path)| (format!("kubernetes.cni_plugins[{i}]"), path.clone())));
        let from = self.kubernetes.as_ref().and_then(|kubernetes| kubernetes.from.clone());
        files.extend(from.map(|path| ("kubernetes.from".to_owned(), path)));
        files
    }

    /// Returns the paths on this host that [`Self::files`] leaves out, because snapshots and archives do not copy them.
    pub fn shared_paths_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let mut paths = Vec::from_iter(self.mounts.iter_mut().map(|mount| &mut mount.source));
        if let Some(kubernetes) = &mut self.kubernetes {
            for image in &mut kubernetes.images {
                paths.extend(image.recipe.iter_mut().chain(image.oci.as_mut().map(|oci| &mut oci.path)));
            }
            let logins =
                kubernetes.registries.values_mut().filter_map(|registry| registry.credentials.as_mut());
            paths.extend(logins.filter(|source| *source != registries::HOST_LOGIN));
        }
        paths.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn removing_ipv6_keeps_ipv4() {
        let mut c = ClusterSpec::from_yaml(
            "c.yaml",
            "name: demo\nimage: x\nnodes:\n- name: a\n- name: b\n  addresses: [10.88.0.9, 'fd88::9']\n",
        )
        .unwrap();
        assert_eq!(c.remove_ipv6(), Ok(true));
        let addresses: Vec<String> =
            c.resolve().iter().flat_map(|n| &n.nics[0].addresses).map(ToString::to_string).collect();
        assert_eq!(addresses, ["10.88.0.2/24", "10.88.0.9/24"]);
        assert_eq!(c.remove_ipv6(), Ok(false));
        let mut only = ClusterSpec::from_yaml(
            "c.yaml",
            "name: demo\nimage: x\nnodes: 1\nnetworks: [{name: six, ipv6: 'fd88::/64'}]\n",
        )
        .unwrap();
        assert_eq!(only.remove_ipv6(), Err(Ipv6OnlyNetwork("six".to_owned())));
    }

    #[test]
    fn resolves_a_count() {
        let c = ClusterSpec::from_yaml(
            "c",
            "name: demo\nimage: incus-node\nnodes: 3\npublish: ['[::1]:0:node2:8443', '127.0.0.1:80:any:80']\n",
        )
        .unwrap();
        let nodes = c.resolve();
        assert_eq!(nodes[2].name.as_str(), "node3");
        assert_eq!(nodes[2].nics[0].addresses[0].to_string(), "10.88.0.4/24");
        assert_eq!(nodes[2].nics[0].addresses[1].to_string(), "fd88::4/64");
        assert_eq!(nodes[2].nics[0].mac.to_string(), "02:ad:00:00:00:04");
        assert_eq!(c.publish[0].to_string(), "[::1]:0:node2:8443");
        assert_eq!(c.publish.iter().map(Publish::is_any).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn bare_metal_node_keeps_its_mac_address() {
        let read = |macs: [&str; 2]| {
            let nodes = macs.map(|mac| format!("- {{name: n{}, mac: '{mac}'}}\n", &mac[16..])).concat();
            ClusterSpec::from_yaml("c.yaml", &format!("name: demo\nimage: x\nnodes:\n{nodes}"))
        };
        let spec = read(["52:54:00:00:00:0a", "52:54:00:00:00:0b"]).unwrap();
        assert_eq!(spec.resolve()[1].nics[0].mac.to_string(), "52:54:00:00:00:0b");
        assert_eq!(spec.resolve()[1].nics[0].addresses[0].to_string(), "10.88.0.3/24");
        let twice = "name: demo\nimage: x\nnodes:\n- {name: a, mac: '52:54:00:00:00:0a'}\n- {name: b, mac: '52:54:00:00:00:0a'}\n";
        let error = ClusterSpec::from_yaml("c.yaml", twice).unwrap_err().to_string();
        assert!(error.contains("is already used by a"), "{error}");
        let group = read(["01:54:00:00:00:0a", "52:54:00:00:00:0b"]).unwrap_err().to_string();
        assert!(group.contains("multicast"), "{group}");
        let computed = read(["02:ad:00:00:00:0a", "52:54:00:00:00:0b"]).unwrap_err().to_string();
        assert!(computed.contains("virtual machines"), "{computed}");
    }

    #[test]
    fn rejects_invalid_cluster_files() {
        let err = |t: &str| {
            ClusterSpec::from_yaml("c.yaml", &format!("name: demo\nimage: x\n{t}")).unwrap_err().to_string()
        };
        assert_eq!(err("nodes: 0"), "c.yaml:3: nodes: 0 is not between 1 and 1000");
        assert!(err("nodes: [{name: a}, {name: a}]").contains("a is listed twice"));
        // Errors inside an untagged enum have the same format as other errors.
        insta::assert_snapshot!(err("nodes:\n  - name: a\n    disk: []"), @r#"c.yaml:5:5: unknown key "disk", expected one of name, role, machine, overlays, addresses, mac, macs, hostname, aliases, network_aliases, after, routes"#);
        insta::assert_snapshot!(err("nodes:\n  - {name: a, machine: {memmory: 1GiB}}"), @r#"c.yaml:4:25: unknown key "memmory", expected one of backend, cpus, memory, disks, persistent_root, fork, kernel_arguments, nic_model, remote, privileged; did you mean "memory"?"#);
        insta::assert_snapshot!(err("nodes: many"), @r#"c.yaml:3:1: invalid type: string "many", expected a node count, a count per role, or a list of nodes"#);
        insta::assert_snapshot!(err("nodes: -1"), @"c.yaml:3:1: invalid type: integer `-1`, expected a node count, a count per role, or a list of nodes");
        insta::assert_snapshot!(err("engine: docker"), @r#"c.yaml:3:1: unknown variant "docker", expected one of none, incus, lxd, kubernetes"#);
        insta::assert_snapshot!(err("nodes: 1\nmachine: {backend: quemu}"), @r#"c.yaml:4:20: unknown variant "quemu", expected one of namespace, qemu, firecracker, incus, metal, auto; did you mean "qemu"?"#);
        insta::assert_snapshot!(err("engine: {kind: incus, pressed: {}}"), @r#"c.yaml:3:23: unknown key "pressed", expected one of kind, preseed, pressure; did you mean "preseed"?"#);
        insta::assert_snapshot!(err("overlays: [{paht: x}]"), @r#"c.yaml:3:13: unknown key "paht", expected one of path, environment, inputs, search, programs, keep_owners, portable_modes; did you mean "path"?"#);
        assert!(err("nodes: 1\npublish: ['127.0.0.1:1:b:2']").contains("b is not a node"));
        assert!(
            err("nodes: 40\nnetworks: [{name: lan, ipv4: 10.0.0.0/28}]").contains("too small for 40 nodes")
        );
        let link =
            err("nodes: 2\naddresses: ['10.1.{net}.{index}/24']\nlinks: [{between: [node1, node2], mtu: 1}]");
        assert!(link.starts_with("c.yaml:5: links[0].mtu: "), "{link}");
        for (rest, reason) in [
            ("machine: {backend: incus}", "requires `remote`"),
            ("machine: {remote: home}", "every node must use `backend: incus`"),
            ("machine: {privileged: true}", "requires `backend: incus`"),
            (
                "machine: {backend: incus, remote: a}\nroles: {node: {machine: {remote: b}}}",
                "the same remote",
            ),
            (
                "machine: {backend: incus, remote: a}\nroles: {node: {machine: {backend: qemu}}}",
                "every node must use",
            ),
            (
                "machine: {backend: incus, remote: a, disks: [{name: p, size: 1GiB, role: storage}]}",
                "storage pool",
            ),
            (
                "machine: {backend: incus, remote: a}\nfaults: [{link: 'node1:lan', down: true}]",
                "use a partition",
            ),
        ] {
            let message = err(&format!("nodes: {{node: 1}}\n{rest}"));
            assert!(message.contains(reason), "{message}");
        }
        assert!(err("nodes: 1\nmachine: {persistent_root: true}").contains("needs a disk with `role: data`"));
        for disks in [
            "{name: data, size: 1GiB, role: storage}",
            "{name: data, size: 1GiB}, {name: state, size: 1GiB, role: data}",
        ] {
            let message = err(&format!("nodes: 1\nmachine: {{disks: [{disks}]}}"));
            assert!(
                message.contains("disk name data is reserved for the disk with `role: data`"),
                "{message}"
            );
        }
        assert_eq!(
            err("nodes: 1\nnetworks:\n- {name: a, ipv4: 10.0.0.0/24}\n- name: b\n  mtu: 1\n"),
            "c.yaml:7: networks[1].mtu: the MTU of network b must be at least 1280"
        );
        assert!(err("nodes: 4294967296").starts_with("c.yaml:3"));
        assert!(err("nodes: 1\nmachine: {memry: 1GiB}").contains("did you mean \"memory\"?"));
    }

    #[test]
    fn backend_choice_round_trips() {
        let choice = |s: &str| serde_json::from_str::<BackendChoice>(s).unwrap();
        for (text, choice, auto) in [
            ("\"auto\"", choice("\"auto\""), Backend::Namespace),
            ("\"qemu\"", choice("\"qemu\""), Backend::Qemu),
        ] {
            assert_eq!(serde_json::to_string(&choice).unwrap(), text);
            assert_eq!(format!("\"{choice}\""), text);
            assert_eq!(choice.or(Backend::Namespace), auto);
        }
    }

    proptest! {
        #[test]
        fn addresses_are_unique(n in 1u32..=1000) {
            let c = ClusterSpec::from_yaml("c", &format!("name: demo\nimage: x\nnodes: {n}\n"))
                .unwrap();
            let all: BTreeSet<_> = c.resolve().iter().map(|n| (n.nics[0].mac, n.nics[0].addresses[0])).collect();
            prop_assert_eq!(all.len(), n as usize);
        }
    }
}
