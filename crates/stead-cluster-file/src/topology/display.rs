//! Formats a topology as text. It lists the networks and then the nodes, with similar nodes on one line.

use super::{Segment, Topology, TopologyNode};
use std::{fmt, net::IpAddr};
use stead_spec::node::SharedRoute;

/// The maximum number of next hops to list by name. Beyond this, only their count is shown.
const MAX_NAMED_HOPS: usize = 4;

/// Consecutive nodes that differ only in their number.
#[derive(Debug)]
pub struct Group<'a> {
    /// The nodes in the group. There is always at least one.
    pub nodes: Vec<&'a TopologyNode>,
}

impl Group<'_> {
    /// Returns a label such as `node1` or `node1 … node4`.
    pub fn name(&self) -> String {
        match &self.nodes[..] {
            [one] => one.name.to_string(),
            [first, .., last] => format!("{} … {}", first.name, last.name),
            [] => String::new(),
        }
    }
}

impl Topology {
    /// Groups consecutive nodes that differ only in their number.
    pub fn groups(&self) -> Vec<Group<'_>> {
        let mut groups: Vec<Group<'_>> = Vec::new();
        for node in &self.nodes {
            match groups.last_mut().filter(|group| group.nodes[0].is_like(node)) {
                Some(group) => group.nodes.push(node),
                None => groups.push(Group { nodes: vec![node] }),
            }
        }
        groups
    }

    /// Returns the node that has `address`.
    fn node_with_address(&self, address: IpAddr) -> Option<&TopologyNode> {
        self.nodes
            .iter()
            .find(|node| node.nics.iter().flat_map(|nic| &nic.addresses).any(|own| own.addr() == address))
    }

    fn route(&self, route: &SharedRoute) -> String {
        let to = match self.networks.iter().find(|network| network.prefixes.contains(&route.to)) {
            Some(network) => network.name.clone(),
            None if route.to.prefix_len() == 0 => "default".to_owned(),
            None => route.to.to_string(),
        };
        let name =
            |hop| self.node_with_address(hop).map_or_else(|| hop.to_string(), |node| node.name.to_string());
        // A neighbour on several networks is several next hops.
        let mut via: Vec<String> = Vec::new();
        for node in route.via.iter().copied().map(name) {
            if !via.contains(&node) {
                via.push(node);
            }
        }
        match via.len() {
            n if n > MAX_NAMED_HOPS => format!("{to} via {n} nodes"),
            _ => format!("{to} via {}", via.join(", ")),
        }
    }
}

impl TopologyNode {
    /// Returns whether two nodes differ only in their number.
    fn is_like(&self, other: &Self) -> bool {
        let networks = |node: &Self| node.nics.iter().map(|nic| nic.network.clone()).collect::<Vec<_>>();
        (&self.role, self.forwards, networks(self)) == (&other.role, other.forwards, networks(other))
            && self.routes == other.routes
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name)?;
        self.prefixes.iter().try_for_each(|prefix| write!(f, "  {prefix}"))?;
        match (self.vlan, &self.over[..]) {
            (_, []) => Ok(()),
            (Some(id), over) => write!(f, "  VLAN {id} over {}", over.join(", ")),
            (None, over) => write!(f, "  bond of {}", over.join(", ")),
        }
    }
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "networks:")?;
        for network in &self.networks {
            match self.link_aliases(network) {
                Some([alias, _]) => writeln!(f, "  {network}  ({alias})")?,
                None => writeln!(f, "  {network}")?,
            }
        }
        writeln!(f, "nodes:")?;
        for group in self.groups() {
            let first = group.nodes[0];
            let nics: Vec<String> =
                first.nics.iter().map(|nic| format!("{} {}", nic.name, nic.network)).collect();
            let forwards = if first.forwards { ", forwards" } else { "" };
            writeln!(f, "  {}: {}{forwards}", group.name(), nics.join(", "))?;
            let mut routes: Vec<String> = first.routes.iter().map(|route| self.route(route)).collect();
            // Remove duplicates, because the IPv4 and IPv6 routes usually have the same next hops.
            routes.sort();
            routes.dedup();
            if !routes.is_empty() {
                writeln!(f, "    to {}", routes.join("; "))?;
            }
        }
        Ok(())
    }
}
