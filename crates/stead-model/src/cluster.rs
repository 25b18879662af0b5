//! The cluster file: machines, networks and one engine.

mod check;
mod kubernetes;
pub mod lab;
mod limits;
mod resolve;

pub use kubernetes::{Cni, CniManifests, IpFamily, Kubernetes, NodeOptions};
pub use lab::{BondMode, FaultRule, LinkRule, Naming, Role, RoleCounts, RouteRule};
pub use resolve::{Carrier, ResolvedNic, ResolvedNode};

use crate::{
    names::{ClusterName, ImageName, MacAddress, NodeName, RemoteName},
    preseed,
    pressure::Pressure,
    recipe::{OverlaySource, Scalar, Service},
    sizes::{Bytes, Memory},
    text::{self, SpecError},
};
use ipnet::{Ipv4Net, Ipv6Net};
use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, MapAccess as _, Unexpected},
};
use serde_untagged::UntaggedEnumVisitor;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
};

/// Limit on the nodes of a cluster file: a bridge takes 1023 of them (`BR_MAX_PORTS` in the kernel).
pub const MAX_NODES: u32 = 1000;

/// Kind of the engine that runs on the nodes.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema, Default,
)]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    /// No engine.
    #[default]
    None,
    /// Incus.
    Incus,
    /// LXD.
    Lxd,
    /// Kubernetes.
    Kubernetes,
}

impl EngineKind {
    /// Whether there is no engine.
    pub fn is_none(&self) -> bool {
        *self == Self::None
    }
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

/// How a machine is started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Hash)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// Linux namespaces on this host's kernel.
    Namespace,
    /// QEMU, with KVM where it works.
    Qemu,
    /// Firecracker, which needs KVM.
    Firecracker,
    /// System containers of a cluster of Incus or LXD that trusts this host.
    Incus,
}
impl Backend {
    /// Whether its machines boot the image's kernel, which needs memory, and do not run on the host's.
    pub fn has_kernel(self) -> bool {
        match self {
            Self::Namespace | Self::Incus => false,
            Self::Qemu | Self::Firecracker => true,
        }
    }

    /// Whether its rate limits accept a one-time burst.
    pub fn supports_bursts(self) -> bool {
        self == Self::Firecracker
    }

    /// Its name as a feature, if images of the first release cannot run on it.
    pub fn later_feature(self) -> Option<&'static str> {
        match self {
            Self::Namespace | Self::Qemu => None,
            Self::Firecracker => Some("the firecracker backend"),
            Self::Incus => Some("the incus backend"),
        }
    }

    /// Whether its machines run on other hosts, those of [`MachineDefaults::remote`].
    pub fn is_remote(self) -> bool {
        self == Self::Incus
    }
}
impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The backend chosen in a cluster file: `auto`, or a backend's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema, Default, Hash)]
#[serde(rename_all = "lowercase")]
pub enum BackendChoice {
    /// The best backend that works on this host; `stead doctor` says which one and why.
    #[default]
    Auto,
    /// A backend by name.
    #[serde(untagged)]
    Fixed(Backend),
}
impl BackendChoice {
    /// The chosen backend, or `auto` if the choice is automatic.
    pub fn or(self, auto: Backend) -> Backend {
        match self {
            Self::Auto => auto,
            Self::Fixed(backend) => backend,
        }
    }
}
impl From<Backend> for BackendChoice {
    fn from(backend: Backend) -> Self {
        Self::Fixed(backend)
    }
}
impl fmt::Display for BackendChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
/// Implemented by hand: the error of a derived untagged variant would not list the valid names.
impl<'de> Deserialize<'de> for BackendChoice {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let word = String::deserialize(d)?;
        if word.eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        let named: Result<_, serde::de::value::Error> = text::variant(&word);
        named.map(Self::Fixed).map_err(|e| Error::custom(format_args!("{e}, or `auto`")))
    }
}

/// A cluster file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterSpec {
    /// Name of the cluster, also its DNS domain.
    pub name: ClusterName,
    /// Image the nodes boot: a name in the store.
    pub image: ImageName,
    /// Number of nodes (named node1, node2, …), numbers of them by role, or a list of them.
    pub nodes: Nodes,
    /// Settings by role.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub roles: BTreeMap<NodeName, Role>,
    /// Scheme for names and numbers of nodes.
    #[serde(default, skip_serializing_if = "Naming::is_plain")]
    pub naming: Naming,
    /// Resources of each machine.
    #[serde(default)]
    pub machine: MachineDefaults,
    /// Networks; if absent, one named `lan` with private prefixes. Agents, engine and instances use the first network.
    #[serde(default)]
    pub networks: Vec<Network>,
    /// Links between two nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<LinkRule>,
    /// Rules that give a prefix to networks and links without one: `192.168.{net}.{index}/24`, at most one for each address family.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Faults of links, on a timeline that begins when the cluster is up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<FaultRule>,
    /// The engine; if absent, the image's.
    #[serde(default)]
    pub engine: Option<Engine>,
    /// Options of a Kubernetes cluster; for the engine `kubernetes` only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<Kubernetes>,
    /// Overlays put over the image at boot, in order.
    #[serde(default)]
    pub overlays: Vec<OverlaySource>,
    /// Kernel parameters on every node.
    #[serde(default)]
    pub sysctl: BTreeMap<String, Scalar>,
    /// Services on every node, in addition to the image's.
    #[serde(default)]
    pub services: Vec<Service>,
    /// Ports of nodes published on this host: `127.0.0.1:8443:node1:8443`; `any` in place of a node's name is whichever
    /// answers.
    #[serde(default)]
    pub publish: Vec<Publish>,
}

/// A number of nodes, numbers by role, or a list of them.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Nodes {
    /// A number of nodes, named node1 … nodeN.
    Count(u32),
    /// Numbers of nodes by role.
    Roles(RoleCounts),
    /// Named nodes with overrides.
    List(Vec<NodeEntry>),
}

/// The forms of [`Nodes`], for errors.
const NODES: &str = "a number of nodes, numbers by role, or a list of them";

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

/// One node of a list.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeEntry {
    /// Its name.
    pub name: NodeName,
    /// Its role; `node` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<NodeName>,
    /// Overrides of the cluster's `machine`, key by key.
    #[serde(default)]
    pub machine: MachineDefaults,
    /// Overlays, in addition to the cluster's.
    #[serde(default)]
    pub overlays: Vec<OverlaySource>,
    /// Fixed addresses on the first network, instead of the computed ones.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Hardware address on the first network, instead of the computed one: that of a bare machine, for `stead serve`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<MacAddress>,
    /// Its routes. They replace routes of its role, and computed ones, to the same destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteRule>,
}

/// Resources of a machine. Every key may be left out.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct MachineDefaults {
    /// `auto` or a backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<BackendChoice>,
    /// Number of CPUs; for namespaces a limit on CPU time. If absent, 2 for qemu and unlimited for namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    /// Memory, as an amount or a share of the host's. If absent, 2GiB for qemu and unlimited for namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
    /// Disks: sparse files, created blank at the first `up` and kept until `down`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<Vec<Disk>>,
    /// Whether changes to the root are kept on the disk of role `data` instead of in memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persistent_root: Option<bool>,
    /// Whether machines go on from a saved start of the same image, which is made when it is first needed, instead of starting
    /// their kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fork: Option<bool>,
    /// Arguments of the kernel, besides the usual ones. For machines with a kernel of their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel_arguments: Option<Vec<String>>,
    /// With `backend: incus`, the cluster that the machines run on: a name that `stead fleet trust` gave it. The same for all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteName>,
    /// With `backend: incus`, whether root in a machine is root on its host. Kubernetes needs that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub privileged: Option<bool>,
}

/// Purpose of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum DiskRole {
    /// The engine's state directory (and the root's changes with `persistent_root`): ext4, kept over reboots.
    Data,
    /// The engine's storage pool (btrfs).
    Storage,
    /// For the user: attached with its name as serial, and otherwise unused unless the image has a rule for it.
    #[default]
    Other,
}

/// How computed hardware addresses begin.
const COMPUTED_MACS: [u8; 2] = [0x02, 0xad];

/// The serial by which images know the disk for the engine's state.
pub const DATA_SERIAL: &str = "data";

/// A disk of a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Disk {
    /// Name and, except for role `data`, serial: letters, digits and '-', at most 20 characters (virtio's limit).
    pub name: String,
    /// Its size.
    pub size: Bytes,
    /// Its purpose.
    #[serde(default)]
    pub role: DiskRole,
}

impl Disk {
    /// The serial of its drive, by which the node finds it.
    pub fn serial(&self) -> &str {
        if self.role == DiskRole::Data { DATA_SERIAL } else { &self.name }
    }
    /// Whether the engine's state is kept on it.
    pub fn keeps_state(&self) -> bool {
        self.serial() == DATA_SERIAL
    }
}

/// A network: a bridge in the cluster's network namespace, or, with `over`, one that other networks carry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Network {
    /// Name, at most 10 characters.
    pub name: String,
    /// IPv4 prefix, /8 to /28; the host has its first address. Absent for none (the default network has 10.88.0.0/24).
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub ipv4: Option<Ipv4Net>,
    /// IPv6 prefix: /64, or without DHCP also a longer one. Absent for none (the default network has fd88::/64).
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub ipv6: Option<Ipv6Net>,
    /// MTU in bytes, at least 1280; 1500 if absent.
    #[serde(default)]
    pub mtu: Option<u16>,
    /// Whether this host does NAT for outgoing connections; false if absent.
    #[serde(default)]
    pub nat: bool,
    /// Whether dnsmasq serves DHCP and router advertisements, besides DNS; true if absent.
    #[serde(default = "yes")]
    pub dhcp: bool,
    /// Nodes and roles on it; all if absent.
    #[serde(default)]
    pub nodes: Option<Vec<NodeName>>,
    /// Number of this host on it; 1 if absent. With 0 this host has no address on it, and serves neither DNS nor DHCP there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<u32>,
    /// The network that carries it, with `vlan`; or the networks that a bond consists of. It has no bridge then.
    #[serde(default, deserialize_with = "lab::one_or_more", skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "lab::one_or_more_schema")]
    pub over: Vec<String>,
    /// VLAN identifier on the network that carries it, 1 to 4094.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// How the bond uses its links; `active-backup` if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bond: Option<BondMode>,
}

fn yes() -> bool {
    true
}

/// The engine of a cluster: its kind, or its kind with options.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Engine {
    /// The kind only.
    Kind(EngineKind),
    /// The kind with options.
    Full(EngineOptions),
}

impl<'de> Deserialize<'de> for Engine {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("an engine's kind, or its kind with options")
            .string(|kind| text::variant(kind).map(Self::Kind))
            .map(|options| options.deserialize().map(Self::Full))
            .deserialize(deserializer)
    }
}

/// Options of an engine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EngineOptions {
    /// Its kind.
    pub kind: EngineKind,
    /// Preseed in the engine's format (config, networks, storage_pools, profiles), deep-merged over the generated one.
    /// Its scalars are those of [`preseed::Written`].
    #[serde(default, deserialize_with = "preseed::shaped")]
    pub preseed: serde_json::Value,
    /// What a node does when memory runs out; nothing if absent. `{}` for the defaults. For Incus and LXD.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pressure: Option<Pressure>,
}

impl Engine {
    /// What a node does when memory runs out.
    pub fn pressure(&self) -> Option<Pressure> {
        match self {
            Self::Kind(_) => None,
            Self::Full(options) => options.pressure,
        }
    }
}

/// A published port: `HOST_ADDRESS:HOST_PORT:NODE:NODE_PORT`; an IPv6 host address is in brackets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publish {
    /// Address and port on this host; port 0 stands for any free port.
    pub listen: SocketAddr,
    /// The node, or [`Publish::ANY`].
    pub node: NodeName,
    /// Port on the node.
    pub port: u16,
}

impl Publish {
    /// In place of a node's name: whichever node answers. If a node has this name, it means that node.
    pub const ANY: &str = "any";

    /// Whether the node is written as [`Publish::ANY`].
    pub fn is_any(&self) -> bool {
        self.node.as_str() == Self::ANY
    }

    /// The nodes of a cluster that the port leads to.
    pub fn targets<'a>(&self, nodes: &'a [ResolvedNode]) -> Vec<&'a ResolvedNode> {
        match nodes.iter().find(|node| node.name == self.node) {
            Some(named) => vec![named],
            None if self.is_any() => nodes.iter().collect(),
            None => Vec::new(),
        }
    }
}

impl std::str::FromStr for Publish {
    type Err = String;
    fn from_str(s: &str) -> Result<Self, String> {
        let bad = |why: &str| {
            format!(
                "publish {:?} {why}; write HOST_ADDRESS:HOST_PORT:NODE:NODE_PORT",
                s.chars().take(120).collect::<String>()
            )
        };
        let mut parts = s.rsplitn(3, ':');
        let (port, node, listen) = match (parts.next(), parts.next(), parts.next()) {
            (Some(p), Some(n), Some(l)) => (p, n, l),
            _ => return Err(bad("has too few parts")),
        };
        Ok(Self {
            listen: listen.parse().map_err(|_| bad("has no host address and port"))?,
            node: node.parse().map_err(|e| bad(&format!("{e}")))?,
            port: port.parse().ok().filter(|p| *p != 0).ok_or_else(|| bad("has no node port"))?,
        })
    }
}
impl fmt::Display for Publish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.listen, self.node, self.port)
    }
}
impl Serialize for Publish {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}
impl<'de> Deserialize<'de> for Publish {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        String::deserialize(d)?.parse().map_err(Error::custom)
    }
}
impl JsonSchema for Publish {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Publish".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({ "type": "string",
            "description": "HOST_ADDRESS:HOST_PORT:NODE:NODE_PORT; the node `any` is whichever answers" })
    }
}

impl ClusterSpec {
    /// Parses a cluster file and checks the rules that types cannot express.
    ///
    /// # Errors
    /// [`SpecError`] with file, line and key.
    pub fn from_yaml(file: &str, yaml: &str) -> Result<Self, SpecError> {
        let mut spec: Self = text::from_yaml(file, yaml)?;
        if let Some(Engine::Full(options)) = &mut spec.engine
            && !options.preseed.is_null()
        {
            options.preseed = preseed::as_written(file, yaml)?;
        }
        limits::lists(&spec).map_err(|(key, why)| SpecError::about(file, yaml, &key, why))?;
        let links = spec.links.len();
        lab::settle(&mut spec).and_then(|()| spec.check()).map_err(|(key, why)| {
            // Links have become the last networks.
            let first = spec.networks.len().saturating_sub(links);
            let of_link = (0..links).find_map(|at| {
                Some(format!("links[{at}]{}", key.strip_prefix(&format!("networks[{}]", first + at))?))
            });
            SpecError::about(file, yaml, &of_link.unwrap_or(key), why)
        })?;
        Ok(spec)
    }

    /// Checks the rules that types cannot express; the error is (key, message).
    pub fn check(&self) -> Result<(), (String, String)> {
        let fail = |key: &str, why: String| Err((key.to_owned(), why));
        match &self.nodes {
            Nodes::Count(n) if *n == 0 || *n > MAX_NODES => {
                return fail("nodes", format!("{n} is not between 1 and {MAX_NODES}"));
            }
            Nodes::Roles(RoleCounts(counts)) => {
                let sum: u64 = counts.iter().map(|(_, count)| u64::from(*count)).sum();
                if sum == 0 || sum > u64::from(MAX_NODES) {
                    return fail("nodes", format!("{sum} are not between 1 and {MAX_NODES}"));
                }
            }
            Nodes::List(l) if l.is_empty() || l.len() > MAX_NODES as usize => {
                return fail("nodes", format!("{} entries are not between 1 and {MAX_NODES}", l.len()));
            }
            _ => {}
        }
        limits::lists(self)?;
        limits::totals(self)?;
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
                    format!("name {:?} must be 1 to 10 characters of a-z, 0-9 and '-'", n.name),
                );
            }
            if !nets.insert(&n.name) {
                return fail("networks", format!("{} is listed twice", n.name));
            }
            // Without this host on it, two addresses are enough.
            let longest = if n.host == Some(0) { 30 } else { 28 };
            if n.ipv4.is_some_and(|p| p.prefix_len() > longest || p.prefix_len() < 8) {
                return fail(&of("ipv4"), format!("{}: prefix length must be 8 to {longest}", n.name));
            }
            let longest = if n.dhcp { 64 } else { 126 };
            if n.ipv6.is_some_and(|p| !(64..=longest).contains(&p.prefix_len())) {
                let lengths = if n.dhcp { "64 (up to 126 with `dhcp: false`)" } else { "64 to 126" };
                return fail(&of("ipv6"), format!("{}: prefix length must be {lengths}", n.name));
            }
            if n.mtu.is_some_and(|m| m < 1280) {
                return fail(&of("mtu"), format!("{}: must be at least 1280", n.name));
            }
            let is_known = |x: &NodeName| known.contains(x) || self.has_role(x);
            if let Some(unknown) = n.nodes.iter().flatten().find(|x| !is_known(x)) {
                return fail(
                    &of("nodes"),
                    format!("{}: {unknown} is neither a node nor a role of this cluster", n.name),
                );
            }
            // Where only some are, `check` looks whether each has an address.
            if let Some(v4) = n.ipv4.filter(|_| n.nodes.is_none())
                && u64::from(names.len() as u32) + 10 > (1u64 << (32 - v4.prefix_len()))
            {
                return fail(&of("ipv4"), format!("{}: {v4} has no room for {} nodes", n.name, names.len()));
            }
        }
        if self.networks.first().is_some_and(|n| n.ipv4.is_none() && n.ipv6.is_none()) {
            return fail(
                "networks",
                "the first network needs ipv4 or ipv6: agents are reached on it".to_owned(),
            );
        }
        if self.networks.first().is_some_and(|n| n.nodes.is_some()) {
            return fail(
                "networks",
                "the first network cannot have \"nodes\": every node is on it".to_owned(),
            );
        }
        if let Some(p) = self.publish.iter().find(|p| !p.is_any() && !names.contains(&p.node)) {
            return fail("publish", format!("{} is not a node of this cluster", p.node));
        }
        for node in self.resolve() {
            let mut disks = BTreeSet::new();
            for d in &node.disks {
                if d.name.is_empty()
                    || d.name.len() > 20
                    || !d.name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
                {
                    return fail(
                        "disks",
                        format!("name {:?} must be 1 to 20 letters, digits and '-'", d.name),
                    );
                }
                if d.name.starts_with("layer") || d.name == "spec" || !disks.insert(&d.name) {
                    return fail("disks", format!("name {:?} is reserved or used twice", d.name));
                }
                if d.size < Bytes::mib(128) || d.size > Bytes(1 << 46) {
                    return fail(
                        "disks",
                        format!("{}: size {} is not between 128MiB and 64TiB", d.name, d.size),
                    );
                }
            }
            for role in [DiskRole::Data, DiskRole::Storage] {
                if node.disks.iter().filter(|d| d.role == role).count() > 1 {
                    return fail(
                        "disks",
                        format!("{}: more than one disk of role {role:?}", node.name).to_lowercase(),
                    );
                }
            }
            let is_taken = |d: &&Disk| {
                d.role == DiskRole::Storage || node.disks.iter().filter(|d| d.keeps_state()).count() > 1
            };
            if let Some(d) = node.disks.iter().filter(|d| d.name == DATA_SERIAL).find(is_taken) {
                return fail(
                    "disks",
                    format!("{}: only a disk of role data can have this name here", d.name),
                );
            }
            if node.persistent_root && !node.disks.iter().any(|d| d.role == DiskRole::Data) {
                return fail("persistent_root", format!("{} has no disk of role data", node.name));
            }
        }
        check::check(self)
    }

    /// The engine's kind, if the file gives one.
    pub fn engine_kind(&self) -> Option<EngineKind> {
        self.engine.as_ref().map(|e| match e {
            Engine::Kind(k) => *k,
            Engine::Full(o) => o.kind,
        })
    }

    /// The user's preseed; null if there is none.
    pub fn preseed(&self) -> serde_json::Value {
        match &self.engine {
            Some(Engine::Full(o)) => o.preseed.clone(),
            _ => serde_json::Value::Null,
        }
    }

    /// What a node does when memory runs out.
    pub fn pressure(&self) -> Option<Pressure> {
        self.engine.as_ref()?.pressure()
    }

    /// Takes all IPv6 addresses away, for a host whose kernel has no IPv6. Returns whether there were any.
    ///
    /// # Errors
    /// The name of a network that has no others.
    pub fn without_ipv6(&mut self) -> Result<bool, String> {
        let mut had = false;
        for network in self.networks.iter_mut().filter(|n| n.ipv6.is_some()) {
            if network.ipv4.is_none() {
                return Err(network.name.clone());
            }
            network.ipv6 = None;
            had = true;
        }
        if let Nodes::List(nodes) = &mut self.nodes {
            nodes.iter_mut().for_each(|node| node.addresses.retain(IpAddr::is_ipv4));
        }
        Ok(had)
    }

    /// The files that it names, relative to its own, each with the path of its key.
    pub fn files(&self) -> Vec<(String, String)> {
        let mut files = Vec::new();
        let mut overlays = |key: &str, all: &[OverlaySource]| {
            for (i, options) in all.iter().map(OverlaySource::options).enumerate() {
                files.push((format!("{key}[{i}]"), options.path));
                files.extend(options.inputs.into_iter().map(|input| (format!("{key}[{i}].inputs"), input)));
                files.extend(options.search.into_iter().map(|folder| (format!("{key}[{i}].search"), folder)));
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
        for (key, paths) in self.kubernetes.iter().flat_map(Kubernetes::manifests_by_key) {
            files.extend(paths.iter().enumerate().map(|(i, path)| (format!("{key}[{i}]"), path.clone())));
        }
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_host_without_ipv6_leaves_ipv4() {
        let mut c = ClusterSpec::from_yaml(
            "c.yaml",
            "name: demo\nimage: x\nnodes:\n- name: a\n- name: b\n  addresses: [10.88.0.9, 'fd88::9']\n",
        )
        .unwrap();
        assert_eq!(c.without_ipv6(), Ok(true));
        let addresses: Vec<String> =
            c.resolve().iter().flat_map(|n| &n.nics[0].addresses).map(ToString::to_string).collect();
        assert_eq!(addresses, ["10.88.0.2/24", "10.88.0.9/24"]);
        assert_eq!(c.without_ipv6(), Ok(false));
        let mut only = ClusterSpec::from_yaml(
            "c.yaml",
            "name: demo\nimage: x\nnodes: 1\nnetworks: [{name: six, ipv6: 'fd88::/64'}]\n",
        )
        .unwrap();
        assert_eq!(only.without_ipv6(), Err("six".to_owned()));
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
    fn a_bare_machine_has_its_own_hardware_address() {
        let read = |macs: [&str; 2]| {
            let nodes = macs.map(|mac| format!("- {{name: n{}, mac: '{mac}'}}\n", &mac[16..])).concat();
            ClusterSpec::from_yaml("c.yaml", &format!("name: demo\nimage: x\nnodes:\n{nodes}"))
        };
        let spec = read(["52:54:00:00:00:0a", "52:54:00:00:00:0b"]).unwrap();
        assert_eq!(spec.resolve()[1].nics[0].mac.to_string(), "52:54:00:00:00:0b");
        assert_eq!(spec.resolve()[1].nics[0].addresses[0].to_string(), "10.88.0.3/24");
        let twice = "name: demo\nimage: x\nnodes:\n- {name: a, mac: '52:54:00:00:00:0a'}\n- {name: b, mac: '52:54:00:00:00:0a'}\n";
        let error = ClusterSpec::from_yaml("c.yaml", twice).unwrap_err().to_string();
        assert!(error.contains("is also that of a"), "{error}");
        let group = read(["01:54:00:00:00:0a", "52:54:00:00:00:0b"]).unwrap_err().to_string();
        assert!(group.contains("of a group"), "{group}");
        let computed = read(["02:ad:00:00:00:0a", "52:54:00:00:00:0b"]).unwrap_err().to_string();
        assert!(computed.contains("virtual machines"), "{computed}");
    }

    #[test]
    fn refuses_what_types_cannot_say() {
        let err = |t: &str| {
            ClusterSpec::from_yaml("c.yaml", &format!("name: demo\nimage: x\n{t}")).unwrap_err().to_string()
        };
        assert_eq!(err("nodes: 0"), "c.yaml:3: nodes: 0 is not between 1 and 1000");
        assert!(err("nodes: [{name: a}, {name: a}]").contains("a is listed twice"));
        // Errors below a key with two forms look like other errors.
        insta::assert_snapshot!(err("nodes:\n  - name: a\n    disk: []"), @r#"c.yaml:5:5: unknown key "disk", expected one of name, role, machine, overlays, addresses, mac, routes"#);
        insta::assert_snapshot!(err("nodes:\n  - {name: a, machine: {memmory: 1GiB}}"), @r#"c.yaml:4:25: unknown key "memmory", expected one of backend, cpus, memory, disks, persistent_root, fork, kernel_arguments, remote, privileged; did you mean "memory"?"#);
        insta::assert_snapshot!(err("nodes: many"), @r#"c.yaml:3:1: invalid type: string "many", expected a number of nodes, numbers by role, or a list of them"#);
        insta::assert_snapshot!(err("nodes: -1"), @"c.yaml:3:1: invalid type: integer `-1`, expected a number of nodes, numbers by role, or a list of them");
        insta::assert_snapshot!(err("engine: docker"), @r#"c.yaml:3:1: unknown variant "docker", expected one of none, incus, lxd, kubernetes"#);
        insta::assert_snapshot!(err("nodes: 1\nmachine: {backend: quemu}"), @r#"c.yaml:4:20: unknown variant "quemu", expected one of "namespace", "qemu", "firecracker", "incus", or "auto"; did you mean "qemu"?"#);
        insta::assert_snapshot!(err("engine: {kind: incus, pressed: {}}"), @r#"c.yaml:3:23: unknown key "pressed", expected one of kind, preseed, pressure; did you mean "preseed"?"#);
        insta::assert_snapshot!(err("overlays: [{paht: x}]"), @r#"c.yaml:3:13: unknown key "paht", expected one of path, environment, inputs, search, programs, keep_owners; did you mean "path"?"#);
        assert!(err("nodes: 1\npublish: ['127.0.0.1:1:b:2']").contains("b is not a node"));
        assert!(
            err("nodes: 40\nnetworks: [{name: lan, ipv4: 10.0.0.0/28}]").contains("no room for 40 nodes")
        );
        let link =
            err("nodes: 2\naddresses: ['10.1.{net}.{index}/24']\nlinks: [{between: [node1, node2], mtu: 1}]");
        assert!(link.starts_with("c.yaml:5: links[0].mtu: "), "{link}");
        for (rest, why) in [
            ("machine: {backend: incus}", "needs `remote`"),
            ("machine: {remote: home}", "all nodes have `backend: incus`"),
            ("machine: {privileged: true}", "is for `backend: incus`"),
            ("machine: {backend: incus, remote: a}\nroles: {node: {machine: {remote: b}}}", "on one remote"),
            (
                "machine: {backend: incus, remote: a}\nroles: {node: {machine: {backend: qemu}}}",
                "all nodes have",
            ),
            (
                "machine: {backend: incus, remote: a, disks: [{name: p, size: 1GiB, role: storage}]}",
                "storage pool",
            ),
            ("machine: {backend: incus, remote: a}\nfaults: [{link: 'node1:lan', down: true}]", "to impair"),
        ] {
            let said = err(&format!("nodes: {{node: 1}}\n{rest}"));
            assert!(said.contains(why), "{said}");
        }
        assert!(err("nodes: 1\nmachine: {persistent_root: true}").contains("no disk of role data"));
        for disks in [
            "{name: data, size: 1GiB, role: storage}",
            "{name: data, size: 1GiB}, {name: state, size: 1GiB, role: data}",
        ] {
            let said = err(&format!("nodes: 1\nmachine: {{disks: [{disks}]}}"));
            assert!(said.contains("data: only a disk of role data can have this name"), "{said}");
        }
        assert_eq!(
            err("nodes: 1\nnetworks:\n- {name: a, ipv4: 10.0.0.0/24}\n- name: b\n  mtu: 1\n"),
            "c.yaml:7: networks[1].mtu: b: must be at least 1280"
        );
        assert!(err("nodes: 4294967296").starts_with("c.yaml:3"));
        assert!(err("nodes: 1\nmachine: {memry: 1GiB}").contains("did you mean \"memory\"?"));
    }

    #[test]
    fn a_backend_is_auto_or_named() {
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
        fn any_text_is_answered(s in "(?s).{0,200}") { let _ = ClusterSpec::from_yaml("x", &s); }
        #[test]
        fn addresses_differ(n in 1u32..=1000) {
            let c = ClusterSpec::from_yaml("c", &format!("name: demo\nimage: x\nnodes: {n}\n"))
                .unwrap();
            let all: BTreeSet<_> = c.resolve().iter().map(|n| (n.nics[0].mac, n.nics[0].addresses[0])).collect();
            prop_assert_eq!(all.len(), n as usize);
        }
    }
}
