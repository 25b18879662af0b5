//! Decides what the picture of a topology shows. `tiers` and `layout` arrange it, and `svg` draws it.
//!
//! Nodes and shared networks are boxes. A link between two nodes is a line without a box. In a large lab, similar
//! nodes share a box, so that hundreds of nodes fit in a window.

mod layout;
mod svg;
#[cfg(test)]
mod tests;
mod tiers;

use layout::Layout;
use stead_cluster_file::{
    ResolvedNic, Topology,
    topology::{Segment, display::Group},
};
use tiers::{Graph, Kind};

/// Up to this many nodes, each node has its own box.
const MAX_SINGLE_NODES: usize = 20;
/// A label holds at least this many characters in a row, such as `delay 20ms, loss 1%`.
const MIN_LABEL_LENGTH: usize = 19;

/// A topology with a position for each node group and network.
pub struct Picture<'a> {
    topology: &'a Topology,
    pub groups: Vec<Group<'a>>,
    /// The networks that have a box. Their vertices follow those of the groups.
    networks: Vec<&'a Segment>,
    /// The two wires of a link are adjacent.
    pub wires: Vec<Wire<'a>>,
    /// The number of characters that fit in a row of a label.
    label_length: usize,
    layout: Layout,
}

/// The connection of a group to a network.
pub struct Wire<'a> {
    group: usize,
    network: &'a Segment,
    /// The interface of the group's first node.
    nic: &'a ResolvedNic,
    /// The first row of the label: the interface and, for a single node, its first address.
    heading: String,
    edge: usize,
    /// For a link, the half of the edge that this wire is. Otherwise, it is the whole edge.
    half: Option<usize>,
}

impl Wire<'_> {
    /// Returns the second row of the label while there is no traffic or fault: the name of a link.
    pub fn idle_text(&self) -> &str {
        if self.half.is_some() { &self.network.name } else { "" }
    }
}

impl<'a> Picture<'a> {
    /// Lays out a topology. Every node is on the management network, so that network is drawn only if it is the only
    /// one.
    pub fn new(topology: &'a Topology) -> Self {
        let groups: Vec<Group<'a>> = match topology.nodes.len() {
            ..=MAX_SINGLE_NODES => topology.nodes.iter().map(|node| Group { nodes: vec![node] }).collect(),
            _ => topology.groups(),
        };
        let mut networks = Vec::new();
        let mut wires = Vec::new();
        let mut edges = Vec::new();
        for network in topology.networks.iter().skip(usize::from(topology.networks.len() > 1)) {
            let nic_of = |group: usize| Some((group, groups[group].nodes[0].nic_on(&network.name)?));
            let members = Vec::from_iter((0..groups.len()).filter_map(nic_of));
            let is_link = members.len() == 2 && topology.cable(&network.name).is_some();
            if is_link {
                edges.push([members[0].0, members[1].0]);
            } else {
                networks.push(network);
            }
            for (end, (group, nic)) in members.into_iter().enumerate() {
                if !is_link {
                    edges.push([group, groups.len() + networks.len() - 1]);
                }
                let heading = heading(&groups[group], nic, is_link);
                let half = is_link.then_some(end);
                wires.push(Wire { group, network, nic, heading, edge: edges.len() - 1, half });
            }
        }
        let lengths = wires.iter().map(|wire| wire.heading.len().max(wire.idle_text().len()));
        let label_length = lengths.fold(MIN_LABEL_LENGTH, usize::max);
        let graph = Graph::new(kinds(&groups, networks.len()), edges);
        let layout = Layout::new(&graph, &svg::box_sizes(&groups, &networks), svg::label_size(label_length));
        Self { topology, groups, networks, wires, label_length, layout }
    }

    /// Returns the names of the interfaces that a wire stands for, such as `node1:eth1`.
    pub fn names(&self, wire: &Wire<'_>) -> Vec<String> {
        let nodes = self.groups[wire.group].nodes.iter();
        nodes
            .filter_map(|node| Some(format!("{}:{}", node.name, node.nic_on(&wire.network.name)?.name)))
            .collect()
    }

    /// Shortens a text to the width of a label.
    pub fn fit(&self, text: &str) -> String {
        match text.chars().count() > self.label_length {
            true => text.chars().take(self.label_length - 1).chain(['…']).collect(),
            false => text.to_owned(),
        }
    }

    /// Returns the topology as text.
    pub fn text(&self) -> String {
        self.topology.to_string()
    }
}

fn heading(group: &Group<'_>, nic: &ResolvedNic, is_link: bool) -> String {
    match nic.addresses.first().filter(|_| group.nodes.len() == 1) {
        // A link has no box that shows its prefix.
        Some(address) if is_link => format!("{} {address}", nic.name),
        Some(address) => format!("{} {}", nic.name, address.addr()),
        None => nic.name.clone(),
    }
}

/// Returns the kind of each vertex. If no role has `forwards`, as in a lab of switches, a node counts as a router if it
/// has several interfaces besides the one for management.
fn kinds<'a>(groups: &[Group<'a>], networks: usize) -> Vec<Kind<'a>> {
    let has_routers = groups.iter().any(|group| group.nodes[0].forwards);
    let kind = |group: &Group<'a>| {
        let node = group.nodes[0];
        let is_router = if has_routers { node.forwards } else { node.nics.len() > 2 };
        if is_router { Kind::Router { role: node.role.as_str() } } else { Kind::Host }
    };
    groups.iter().map(kind).chain(vec![Kind::Network; networks]).collect()
}
