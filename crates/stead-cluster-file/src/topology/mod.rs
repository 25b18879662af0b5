//! A cluster's network topology: its networks, and each node's interfaces and routes.
//!
//! [`Topology::from_spec`] computes the topology from the cluster file. `up --dry-run` and `graph` display it. It is
//! also used to generate node specs, and to look up links for faults and packet captures.

use crate::{ClusterSpec, Network, NicKind, ResolvedNic, ResolvedNode};
use ipnet::IpNet;
use serde::Serialize;
use std::net::IpAddr;
use stead_core::{KeyError, ParseError, names::NodeName};
use stead_spec::node::SharedRoute;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Topology {
    /// The networks, in file order. The first is the management network, over which nodes do not forward packets.
    pub networks: Vec<Segment>,
    pub nodes: Vec<TopologyNode>,
}

/// A network in a topology.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Segment {
    pub name: String,
    pub prefixes: Vec<IpNet>,
    /// Whether the host has an address on the network.
    pub has_host: bool,
    /// The parent networks of a VLAN or bond. Empty if the network has its own bridge.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub over: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
}

/// A node in a topology.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct TopologyNode {
    pub name: NodeName,
    pub role: NodeName,
    /// Whether the node forwards IP packets.
    pub forwards: bool,
    pub nics: Vec<ResolvedNic>,
    /// The node's routes, excluding directly attached networks.
    pub routes: Vec<SharedRoute>,
}

/// The connection between a node's physical interface and a network's bridge.
#[derive(Debug, Clone, PartialEq)]
pub struct Wire<'a> {
    pub node: &'a NodeName,
    pub nic: &'a ResolvedNic,
    /// The zero-based index of the interface among the machine's physical interfaces.
    pub index: usize,
}

impl Topology {
    /// Computes the topology of a cluster file.
    ///
    /// # Errors
    /// Returns a key path and a message if a route has an unknown destination or an unreachable next hop.
    pub fn from_spec(spec: &ClusterSpec) -> Result<Self, KeyError> {
        let resolved = spec.resolve();
        let mut topology = Self {
            networks: spec.networks.iter().map(Segment::new).collect(),
            nodes: resolved.iter().map(TopologyNode::new).collect(),
        };
        let mut all = topology.shortest_routes();
        for (at, node) in resolved.iter().enumerate() {
            let mut explicit: Vec<SharedRoute> = Vec::new();
            for (key, rule) in spec.routes_of(node) {
                for route in topology.static_routes(at, &key, rule)? {
                    // A node's own routes take precedence over its role's.
                    if explicit.iter().all(|other| other.to != route.to) {
                        explicit.push(route);
                    }
                }
            }
            all[at].retain(|route| explicit.iter().all(|other| other.to != route.to));
            all[at].extend(explicit);
            all[at].sort();
        }
        for (topo_node, routes) in topology.nodes.iter_mut().zip(all) {
            topo_node.routes = routes;
        }
        Ok(topology)
    }

    /// Returns whether the topology has no routers, routes, bonds or VLANs.
    pub fn is_plain(&self) -> bool {
        let is_plain = |topo_node: &TopologyNode| !topo_node.forwards && topo_node.routes.is_empty();
        self.nodes.iter().all(is_plain) && self.networks.iter().all(|network| network.over.is_empty())
    }

    pub fn node(&self, name: &str) -> Option<&TopologyNode> {
        self.nodes.iter().find(|topo_node| topo_node.name.as_str() == name)
    }

    /// Returns the node that has this address.
    pub fn owner(&self, address: IpAddr) -> Option<&TopologyNode> {
        self.nodes.iter().find(|node| node.addresses().any(|own| own == address))
    }

    /// Returns the two nodes of a network that behaves like a cable, because nothing else is attached to it.
    pub fn cable(&self, network: &str) -> Option<[&NodeName; 2]> {
        self.networks.iter().find(|own| own.name == network && !own.has_host && own.over.is_empty())?;
        let ends = self.nodes.iter().filter(|node| node.nic_on(network).is_some());
        Vec::from_iter(ends.map(|node| &node.name).take(3)).try_into().ok()
    }

    /// Looks up a link by a name such as `node1:eth1` or `node1:lan`. If `name` is a network with exactly two nodes,
    /// the first node's link to that network is returned.
    ///
    /// # Errors
    /// Returns a message if the name is unknown or ambiguous.
    pub fn wire(&self, name: &str) -> Result<Wire<'_>, ParseError> {
        let Some((node, nic)) = name.split_once(':') else { return self.link(name) };
        let topo_node = self.node(node).ok_or_else(|| ParseError(format!("node {node} not found")))?;
        let found = topo_node.nics.iter().find(|found| found.name == nic || found.network == nic);
        let Some(found) = found else {
            let have: Vec<String> =
                topo_node.nics.iter().map(|nic| format!("{} ({})", nic.name, nic.network)).collect();
            return Err(ParseError(format!(
                "{node} has no interface {nic}; its interfaces are {}",
                have.join(", ")
            )));
        };
        match &found.carrier {
            NicKind::Wire => Ok(topo_node.wire(found)),
            NicKind::Vlan { link, .. } => {
                Err(ParseError(format!("{name} is a VLAN on {link}; use {node}:{link} instead")))
            }
            NicKind::Bond { links, .. } => Err(ParseError(format!(
                "{name} is a bond of {}; use one of its links, such as {node}:{}",
                links.join(" and "),
                links[0]
            ))),
        }
    }

    /// Returns `LEFT-RIGHT` for a link whose name is `link<number>`, in both orders. That default name is used when the
    /// nodes' names are too long for an interface name.
    fn link_aliases(&self, network: &Segment) -> Option<[String; 2]> {
        network.name.strip_prefix("link")?.parse::<u32>().ok()?;
        let ends: Vec<&TopologyNode> =
            self.nodes.iter().filter(|node| node.nic_on(&network.name).is_some()).collect();
        let [left, right] = ends[..] else { return None };
        Some([format!("{}-{}", left.name, right.name), format!("{}-{}", right.name, left.name)])
    }

    fn link(&self, name: &str) -> Result<Wire<'_>, ParseError> {
        let has_alias =
            |network: &&Segment| self.link_aliases(network).is_some_and(|all| all.iter().any(|a| a == name));
        let name = match self.networks.iter().filter(has_alias).collect::<Vec<_>>()[..] {
            [one] => &one.name,
            [one, other, ..] => {
                return Err(ParseError(format!("{name} is ambiguous; use {} or {}", one.name, other.name)));
            }
            [] => name,
        };
        let on_it = |topo_node: &&TopologyNode| {
            topo_node.nics.iter().any(|nic| nic.network == name && nic.is_physical())
        };
        let ends: Vec<&TopologyNode> = self.nodes.iter().filter(on_it).collect();
        let nic = ends.first().and_then(|topo_node| topo_node.nics.iter().find(|nic| nic.network == name));
        match (&ends[..], nic) {
            ([topo_node, _], Some(nic)) => Ok(topo_node.wire(nic)),
            ([topo_node, ..], _) => Err(ParseError(format!(
                "network {name} has {} nodes; specify one node's link, such as {}:{name}",
                ends.len(),
                topo_node.name
            ))),
            ([], _) => Err(ParseError(format!(
                "link {name} not found; use a link name, or a node and interface such as node1:eth1"
            ))),
        }
    }
}

impl Segment {
    fn new(network: &Network) -> Self {
        let v4 = network.ipv4.map(|prefix| IpNet::V4(prefix.trunc()));
        let v6 = network.ipv6.map(|prefix| IpNet::V6(prefix.trunc()));
        Self {
            name: network.name.clone(),
            prefixes: v4.into_iter().chain(v6).collect(),
            has_host: !network.host_addresses().is_empty(),
            over: network.over.clone(),
            vlan: network.vlan,
        }
    }
}

impl TopologyNode {
    fn new(node: &ResolvedNode) -> Self {
        Self {
            name: node.name.clone(),
            role: node.role.clone(),
            forwards: node.forwards,
            nics: node.nics.clone(),
            routes: Vec::new(),
        }
    }

    /// Returns the [`Wire`] for one of this node's physical interfaces.
    fn wire<'a>(&'a self, nic: &'a ResolvedNic) -> Wire<'a> {
        let wires = self.nics.iter().filter(|other| other.is_physical());
        let index = wires.take_while(|other| other.name != nic.name).count();
        Wire { node: &self.name, nic, index }
    }

    /// Returns the node's addresses on all networks.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.nics.iter().flat_map(|nic| &nic.addresses).map(IpNet::addr)
    }

    /// Returns the node's interface on a network.
    pub fn nic_on(&self, network: &str) -> Option<&ResolvedNic> {
        self.nics.iter().find(|nic| nic.network == network)
    }
}

pub mod display;
mod routes;
#[cfg(test)]
mod tests;
