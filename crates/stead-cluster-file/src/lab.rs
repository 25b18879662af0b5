//! The cluster file keys that describe a network topology: roles, links, routes, naming and address templates.
//!
//! When a file is parsed, [`normalize`] converts links and address templates into networks with prefixes. Later code
//! deals only with networks.

use super::{ClusterSpec, MachineDefaults, Network};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_untagged::UntaggedEnumVisitor;
use std::{borrow::Cow, collections::BTreeMap};
use stead_core::{
    KeyError,
    names::{ImageName, NodeName},
};
use stead_spec::recipe::{OverlaySource, Scalar, Service, SystemSpec};

/// The default role.
pub const NODE: &str = "node";
/// The role of nodes that forward packets.
pub const ROUTER: &str = "router";
/// The role of nodes that act as clients outside the cluster.
pub const TESTER: &str = "tester";

/// The host part of this host's address on networks that follow the xcluster naming scheme.
const XCLUSTER_HOST: u32 = 250;
/// xcluster's address templates. They give a node the same number in its IPv4 and IPv6 addresses.
const XCLUSTER_ADDRESSES: [&str; 2] = ["192.168.{net}.{index}/24", "fd00::192.168.{net}.{index}/120"];
/// Maximum length of a network name, in bytes. Interface names consist of a prefix and the network name, and are
/// limited to 15 bytes.
pub(super) const MAX_NETWORK_NAME: usize = 10;

/// The scheme for naming and numbering nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum Naming {
    /// Name nodes after their role, such as `node1` and `router1`.
    #[default]
    Plain,
    /// Follow xcluster: `vm-001` has number 1 and the address `192.168.<net>.1`. Routers start at 201, testers start at
    /// 221, and the host is 250.
    Xcluster,
}

impl Naming {
    pub fn is_plain(&self) -> bool {
        *self == Self::Plain
    }
}

/// The number of nodes in each role, in file order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoleCounts(pub Vec<(NodeName, u32)>);

impl Serialize for RoleCounts {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_map(self.0.iter().map(|(role, count)| (role, count)))
    }
}
impl JsonSchema for RoleCounts {
    fn schema_name() -> Cow<'static, str> {
        "RoleCounts".into()
    }
    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": "object", "additionalProperties": { "type": "integer", "minimum": 0 },
            "description": "The number of nodes in each role, such as {node: 4, router: 2}."
        })
    }
}

/// Settings shared by all nodes of a role. The roles `node`, `router` and `tester` are predefined.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(deny_unknown_fields)]
pub struct Role {
    /// An image to boot instead of the cluster's image. Requires `engine: none` in the cluster, or `engine: false` here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageName>,
    /// Set this if the image was built from a container image. Requires `persistent_root`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<stead_spec::node::Container>,
    /// Overrides individual keys of the cluster's `machine` section.
    #[serde(default)]
    pub machine: MachineDefaults,
    /// Overlays for this role, in addition to the cluster's overlays.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overlays: Vec<OverlaySource>,
    /// Kernel parameters (sysctls) for this role. They override the cluster's `sysctl`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sysctl: BTreeMap<String, Scalar>,
    /// Services for this role, in addition to the cluster's services. A service replaces one with the same name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<Service>,
    /// Whether the nodes forward IP packets. Defaults to true for `router` and false for other roles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwards: Option<bool>,
    /// Whether the nodes join the engine's cluster. Defaults to false for `router` and `tester`, and true for other
    /// roles.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<bool>,
    /// The number of the role's first node. A node's number is the host part of its addresses. Defaults to
    /// 201 for `router`, 221 for `tester`, and the next free block of 20 for other roles. If `nodes` is a
    /// list, the nodes are numbered by their position instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first: Option<u32>,
    /// Static routes for the role's nodes. They override computed routes to the same destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteRule>,
}

impl Role {
    /// Returns what the role adds to the system settings of its nodes.
    pub fn system(&self) -> SystemSpec {
        SystemSpec { sysctl: self.sysctl.clone(), services: self.services.clone(), ..SystemSpec::default() }
    }

    /// Returns whether nodes of the role `name` join the engine's cluster.
    pub(super) fn is_member(&self, name: &NodeName) -> bool {
        self.engine.unwrap_or(![ROUTER, TESTER].contains(&name.as_str()))
    }
}

/// A static route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RouteRule {
    /// The destination: a network name, a CIDR prefix or `default`.
    pub to: String,
    /// The next hop: a node, a role, `NODE:NETWORK` or an IP address. With a list, connections are balanced across the
    /// entries (ECMP).
    #[serde(deserialize_with = "one_or_more")]
    #[schemars(schema_with = "one_or_more_schema")]
    pub via: Vec<String>,
}

/// A point-to-point link: `[left, right]`, or a mapping with `between` and options.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum LinkRule {
    /// The two nodes to connect.
    Between(Vec<NodeName>),
    /// A link with options.
    Full(LinkOptions),
}

impl<'de> Deserialize<'de> for LinkRule {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        UntaggedEnumVisitor::new()
            .expecting("a list of two nodes, or a mapping with `between` and options")
            .seq(|list| list.deserialize().map(Self::Between))
            .map(|options| options.deserialize().map(Self::Full))
            .deserialize(deserializer)
    }
}

/// A point-to-point link and its options.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LinkOptions {
    /// The two nodes to connect.
    pub between: Vec<NodeName>,
    /// The link's name. Defaults to `LEFT-RIGHT`, or to `link<number>` if that has more than 10 characters. Commands accept
    /// `LEFT-RIGHT` for such a link too.
    #[serde(default)]
    pub name: Option<String>,
    /// The IPv4 prefix, up to a /31. Defaults to one from the `addresses` template. If the nodes' numbers do not fit,
    /// they get the prefix's first two addresses, in the order of `between`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub ipv4: Option<Ipv4Net>,
    /// The IPv6 prefix, up to a /127. Defaults to one from the `addresses` template.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub ipv6: Option<Ipv6Net>,
    /// Whether the link has no addresses, even if there is an `addresses` template.
    #[serde(default)]
    pub unnumbered: bool,
    /// The MTU in bytes, at least 1280. Defaults to 1500, or to 1400 with `backend: incus`.
    #[serde(default)]
    pub mtu: Option<u16>,
}

/// The settings that a link has from its position in the file. They are known only in a file that was just parsed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Positional {
    pub name: bool,
    pub prefixes: bool,
}

/// The origin of a setting does not make two networks different.
impl PartialEq for Positional {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl LinkRule {
    fn options(&self) -> LinkOptions {
        match self {
            Self::Full(options) => options.clone(),
            Self::Between(between) => LinkOptions {
                between: between.clone(),
                name: None,
                ipv4: None,
                ipv6: None,
                unnumbered: false,
                mtu: None,
            },
        }
    }
}

/// Deserializes a string or a list of strings.
pub(super) fn one_or_more<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    UntaggedEnumVisitor::new()
        .expecting("a name or a list of names")
        .string(|one| Ok(vec![one.to_owned()]))
        .seq(|list| list.deserialize())
        .deserialize(deserializer)
}

pub(super) fn one_or_more_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({
        "anyOf": [{ "type": "string" }, { "type": "array", "items": { "type": "string" } }]
    })
}

/// Converts links into networks, and applies the address templates to networks that have no prefix.
pub(super) fn normalize(spec: &mut ClusterSpec) -> Result<(), KeyError> {
    // Validate the templates even if no network uses them.
    prefixes(&spec.addresses, 0)?;
    let numbered = spec.naming == Naming::Xcluster;
    if spec.networks.is_empty() {
        spec.networks = match numbered {
            true => xcluster_networks(),
            false => vec![Network::default_lan(spec.node_names().len())],
        };
    }
    if numbered && spec.addresses.is_empty() {
        spec.addresses = XCLUSTER_ADDRESSES.map(str::to_owned).to_vec();
    }
    for (at, link) in std::mem::take(&mut spec.links).into_iter().enumerate() {
        let network = link_network(spec, at, link.options())?;
        spec.networks.push(network);
    }
    let carries = |name: &str| {
        let mut bonds = spec.networks.iter().filter(|n| n.vlan.is_none());
        bonds.any(|n| n.over.iter().any(|over| over == name))
    };
    let carriers: Vec<bool> = spec.networks.iter().map(|n| carries(&n.name)).collect();
    for (net, is_carrier) in carriers.into_iter().enumerate() {
        let network = &spec.networks[net];
        if is_carrier || network.unnumbered || network.ipv4.is_some() || network.ipv6.is_some() {
            continue;
        }
        let (ipv4, ipv6) = prefixes(&spec.addresses, net)?;
        let network = &mut spec.networks[net];
        (network.ipv4, network.ipv6) = (ipv4, ipv6);
        // SLAAC requires a /64 (RFC 4862).
        network.dhcp &= ipv6.is_none_or(|prefix| prefix.prefix_len() == 64);
    }
    if numbered {
        spec.networks.iter_mut().for_each(|network| network.host = network.host.or(Some(XCLUSTER_HOST)));
    }
    Ok(())
}

/// Returns xcluster's default networks: maintenance, cluster and external.
fn xcluster_networks() -> Vec<Network> {
    let on = |roles: &[&str]| -> Option<Vec<NodeName>> {
        Some(roles.iter().filter_map(|role| role.parse().ok()).collect())
    };
    [None, on(&[NODE, ROUTER]), on(&[ROUTER, TESTER])]
        .into_iter()
        .enumerate()
        .map(|(net, nodes)| Network { nodes, ..Network::named(format!("net{net}")) })
        .collect()
}

fn link_network(spec: &ClusterSpec, at: usize, link: LinkOptions) -> Result<Network, KeyError> {
    let [left, right] = &link.between[..] else {
        let count = link.between.len();
        return Err(KeyError::new(
            format!("links[{at}]"),
            format!("a link must connect exactly two nodes, not {count}"),
        ));
    };
    let names = spec.node_names();
    if let Some(unknown) = link.between.iter().find(|end| !names.contains(end)) {
        return Err(KeyError::new(
            format!("links[{at}]"),
            format!("{unknown} is not a node of this cluster"),
        ));
    }
    if left == right {
        return Err(KeyError::new(format!("links[{at}]"), format!("{left} cannot be linked to itself")));
    }
    let by_nodes = format!("{left}-{right}");
    let positional = Positional {
        name: link.name.is_none() && by_nodes.len() > MAX_NETWORK_NAME,
        prefixes: !link.unnumbered && link.ipv4.is_none() && link.ipv6.is_none(),
    };
    let name = link.name.unwrap_or(if positional.name { format!("link{}", at + 1) } else { by_nodes });
    if spec.networks.iter().any(|network| network.name == name) {
        return Err(KeyError::new(
            format!("links[{at}]"),
            format!("a link or network named {name} already exists; set a different `name`"),
        ));
    }
    Ok(Network {
        ipv4: link.ipv4,
        ipv6: link.ipv6,
        unnumbered: link.unnumbered,
        mtu: link.mtu,
        dhcp: false,
        host: Some(0),
        nodes: Some(link.between),
        positional,
        ..Network::named(name)
    })
}

/// Returns the prefixes that the address templates produce for network number `net`.
pub(super) fn prefixes(rules: &[String], net: usize) -> Result<(Option<Ipv4Net>, Option<Ipv6Net>), KeyError> {
    let (mut ipv4, mut ipv6) = (None, None);
    for (at, rule) in rules.iter().enumerate() {
        let fail =
            |reason: &str| Err(KeyError::new(format!("addresses[{at}]"), format!("{rule:?} {reason}")));
        let Some((pattern, length)) = rule.split_once('/') else {
            return fail("has no prefix length; expected a template such as 192.168.{net}.{index}/24");
        };
        let Some(network) = pattern.strip_suffix("{index}").filter(|rest| rest.contains("{net}")) else {
            return fail(
                "must contain {net} and end in {index} before the prefix length, as in 192.168.{net}.{index}/24",
            );
        };
        let prefix = format!("{}0/{length}", network.replace("{net}", &net.to_string()));
        let is_twice = match prefix.parse() {
            Ok(IpNet::V4(prefix)) => ipv4.replace(prefix.trunc()).is_some(),
            Ok(IpNet::V6(prefix)) => ipv6.replace(prefix.trunc()).is_some(),
            Err(_) => return fail(&format!("produces the invalid prefix {prefix} for network {net}")),
        };
        if is_twice {
            return fail("is a second template for the same address family");
        }
    }
    Ok((ipv4, ipv6))
}
