//! Draws a topology as SVG, with networks as ellipses and nodes as boxes, in columns from left to right.
//!
//! In a large lab, similar nodes share a box, so that hundreds of nodes fit in a window.

use maud::{Markup, PreEscaped, html};
use std::collections::{BTreeMap, VecDeque};
use stead_model::{
    Topology,
    cluster::topology::{Segment, display::Group},
};

const STYLE: &str = include_str!("picture.css");
/// Column and row spacing and box sizes, in pixels.
const COLUMN: usize = 290;
const ROW: usize = 110;
const WIDTH: usize = 140;
const HEIGHT: usize = 54;
const MARGIN: usize = 20;
/// The size of the legend below the picture, in pixels.
const LEGEND: (usize, usize) = (700, 44);
/// Up to this many nodes, each node has its own box.
const MAX_SINGLE_NODES: usize = 20;
/// How many times rows are re-sorted by their neighbours' positions, to reduce line crossings.
const ROUNDS: usize = 8;

/// A box (a group of nodes) or an ellipse (a network), identified by its index in the list of groups or networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shape {
    Nodes(usize),
    Network(usize),
}

/// A topology with a position for each node group and network.
pub struct Picture<'a> {
    topology: &'a Topology,
    pub groups: Vec<Group<'a>>,
    networks: Vec<&'a Segment>,
    /// Column and row of each shape. Rows are counted in half steps.
    places: BTreeMap<Shape, (usize, usize)>,
    /// The lines to draw, as (group index, network index).
    pub wires: Vec<(usize, usize)>,
}

impl<'a> Picture<'a> {
    /// Lays out a topology. Every node is on the management network, so that network is drawn only if it is the only
    /// one.
    pub fn new(topology: &'a Topology) -> Self {
        let skipped = usize::from(topology.networks.len() > 1);
        let networks: Vec<&Segment> = topology.networks.iter().skip(skipped).collect();
        let groups = match topology.nodes.len() {
            ..=MAX_SINGLE_NODES => topology.nodes.iter().map(|node| Group { nodes: vec![node] }).collect(),
            _ => topology.groups(),
        };
        let is_on = |group: &Group<'_>, network: &Segment| group.nodes[0].nic_on(&network.name).is_some();
        let wires: Vec<(usize, usize)> = groups
            .iter()
            .enumerate()
            .flat_map(|(g, group)| {
                let on = networks.iter().enumerate().filter(move |(_, network)| is_on(group, network));
                on.map(move |(n, _)| (g, n))
            })
            .collect();
        let places = arrange(groups.len(), networks.len(), &wires);
        Self { topology, groups, networks, places, wires }
    }

    /// Returns the centre of a shape.
    fn at(&self, shape: Shape) -> (usize, usize) {
        let (column, row) = self.places.get(&shape).copied().unwrap_or_default();
        (MARGIN + WIDTH / 2 + column * COLUMN, MARGIN + HEIGHT / 2 + row * ROW / 2)
    }

    /// Renders the SVG. Boxes have the IDs `g0`, `g1` and so on. Lines have the IDs `w0` and so on, and their labels
    /// `l0` and so on.
    pub fn svg(&self) -> Markup {
        let all = || self.places.keys().map(|shape| self.at(*shape));
        let width = (all().map(|(x, _)| x).max().unwrap_or(0) + WIDTH / 2 + MARGIN).max(LEGEND.0);
        let bottom = all().map(|(_, y)| y).max().unwrap_or(0) + HEIGHT / 2 + MARGIN;
        let height = bottom + LEGEND.1;
        html! {
            svg xmlns="http://www.w3.org/2000/svg" viewBox={ "0 0 " (width) " " (height) } width=(width) height=(height) role="img" {
                style { (PreEscaped(STYLE)) }
                rect width="100%" height="100%" fill="#fff" {}
                @for (at, wire) in self.wires.iter().enumerate() { (self.wire(at, *wire)) }
                @for (at, network) in self.networks.iter().enumerate() { (self.network(at, network)) }
                @for (at, group) in self.groups.iter().enumerate() { (self.nodes(at, group)) }
                // Labels come last, so that no line or box covers them.
                @for (at, wire) in self.wires.iter().enumerate() { (self.label(at, *wire)) }
                (legend(bottom))
            }
        }
    }

    /// Returns the ends of a line: at the side of the box, and at the side of the ellipse. The lines of one box are
    /// spread over its side.
    fn ends(&self, (group, network): (usize, usize)) -> [(usize, usize); 2] {
        let ((x1, y1), (x2, y2)) = (self.at(Shape::Nodes(group)), self.at(Shape::Network(network)));
        let same_side =
            self.wires.iter().filter(|wire| wire.0 == group).map(|wire| self.at(Shape::Network(wire.1)));
        let rows: Vec<usize> = same_side.filter(|(x, _)| *x == x2).map(|(_, y)| y).collect();
        let y1 = y1 - HEIGHT / 2
            + HEIGHT * (2 * rows.iter().filter(|y| **y < y2).count() + 1) / (2 * rows.len().max(1));
        match x1 < x2 {
            true => [(x1 + WIDTH / 2, y1), (x2 - WIDTH / 2, y2)],
            false => [(x1 - WIDTH / 2, y1), (x2 + WIDTH / 2, y2)],
        }
    }

    fn wire(&self, at: usize, wire: (usize, usize)) -> Markup {
        let [(x1, y1), (x2, y2)] = self.ends(wire);
        html! { g.wire id={ "w" (at) } { line x1=(x1) y1=(y1) x2=(x2) y2=(y2) {} } }
    }

    /// Renders a line's interface and address next to its box, and below them a text for traffic or faults.
    fn label(&self, at: usize, wire @ (group, network): (usize, usize)) -> Markup {
        let [(x1, y1), (x2, _)] = self.ends(wire);
        let (x, class) = if x1 < x2 { (x1 + 5, "start") } else { (x1 - 5, "end") };
        let nodes = &self.groups[group].nodes;
        let nic = nodes[0].nic_on(&self.networks[network].name);
        let addresses = nic.filter(|_| nodes.len() == 1).map_or(&[][..], |nic| &nic.addresses);
        html! {
            g.label id={ "l" (at) } {
                title { @for address in addresses { (address) " " } }
                text class=(class) x=(x) y=(y1 - 2) {
                    (nic.map_or("", |nic| &nic.name))
                    @if let Some(address) = addresses.first() { " " (address.addr()) }
                }
                text class={ (class) " state" } x=(x) y=(y1 + 10) {}
            }
        }
    }

    fn network(&self, at: usize, network: &Segment) -> Markup {
        let (x, y) = self.at(Shape::Network(at));
        let prefix = network.prefixes.first().map(ToString::to_string).unwrap_or_default();
        let carrier = match network.vlan {
            _ if network.over.is_empty() => None,
            Some(id) => Some(format!("VLAN {id} on")),
            None => Some("bond of".to_owned()),
        };
        html! {
            @if let Some(carrier) = carrier {
                text.more x=(x) y=(y + HEIGHT / 2 + 10) { (carrier) " " (network.over.join(", ")) }
            }
            g.network {
                title { (network) }
                ellipse cx=(x) cy=(y) rx=(WIDTH / 2) ry=(HEIGHT / 2 - 4) {}
                text.name x=(x) y=(y - 3) { (network.name) }
                text.more x=(x) y=(y + 13) { (prefix) }
            }
        }
    }

    fn nodes(&self, at: usize, group: &Group<'_>) -> Markup {
        let (x, y) = self.at(Shape::Nodes(at));
        let first = group.nodes[0];
        let class = if first.forwards { "nodes forwards" } else { "nodes" };
        html! {
            g class=(class) id={ "g" (at) } {
                rect x=(x - WIDTH / 2) y=(y - HEIGHT / 2) width=(WIDTH) height=(HEIGHT) rx="8" {}
                text.name x=(x) y=(y - 3) { (group.name()) }
                text.more x=(x) y=(y + 13) { (first.role.as_str()) }
            }
        }
    }

    /// Returns the names of the links between a group and a network.
    pub fn names(&self, (group, network): (usize, usize)) -> impl Iterator<Item = String> {
        let network = &self.networks[network].name;
        let ends = self.groups[group].nodes.iter();
        ends.filter_map(move |place| Some(format!("{}:{}", place.name, place.nic_on(network)?.name)))
    }

    /// Returns the topology as text.
    pub fn text(&self) -> String {
        self.topology.to_string()
    }
}

fn legend(top: usize) -> Markup {
    let y = top + LEGEND.1 / 2;
    let x = |at: usize| MARGIN + at * 110;
    let boxes = [("nodes", "node"), ("nodes forwards", "router"), ("nodes unwell", "not running")];
    html! {
        g.legend {
            @for (at, (class, _)) in boxes.iter().enumerate() {
                g class=(class) { rect x=(x(at)) y=(y - 11) width="24" height="14" rx="4" {} }
            }
            g.network { ellipse cx=(x(3) + 12) cy=(y - 4) rx="12" ry="7" {} }
            @for (at, class) in [(4, "wire busy"), (5, "wire bad")] {
                g class=(class) { path d={ "M" (x(at)) " " (y - 4) "h24" } {} }
            }
            @for (at, text) in boxes.iter().map(|(_, text)| *text).chain(["network", "traffic", "fault"]).enumerate() {
                text.more.start x=(x(at) + 30) y=(y) { (text) }
            }
        }
    }
}

/// Assigns a column and a row to each shape. The column is the shape's distance from the first group. The row is chosen
/// to keep the shape close to its neighbours.
fn arrange(groups: usize, networks: usize, wires: &[(usize, usize)]) -> BTreeMap<Shape, (usize, usize)> {
    let neighbours = |shape: Shape| -> Vec<Shape> {
        let other = |&(group, network): &(usize, usize)| match shape {
            Shape::Nodes(own) => (own == group).then_some(Shape::Network(network)),
            Shape::Network(own) => (own == network).then_some(Shape::Nodes(group)),
        };
        wires.iter().filter_map(other).collect()
    };
    let all = || (0..groups).map(Shape::Nodes).chain((0..networks).map(Shape::Network));
    let mut columns: BTreeMap<Shape, usize> = BTreeMap::new();
    for first in all() {
        // Boxes with the same networks start in the same column.
        let peers = all().filter(|shape| *shape == first || neighbours(*shape) == neighbours(first));
        let mut next: VecDeque<_> = peers.map(|shape| (shape, 0)).collect();
        while let Some((shape, column)) = next.pop_front() {
            if columns.contains_key(&shape) {
                continue;
            }
            columns.insert(shape, column);
            next.extend(neighbours(shape).into_iter().map(|shape| (shape, column + 1)));
        }
    }
    let widest = columns.values().max().map_or(0, |last| last + 1);
    let mut rows: Vec<Vec<Shape>> = vec![Vec::new(); widest];
    all().for_each(|shape| rows[columns[&shape]].push(shape));
    let highest = rows.iter().map(Vec::len).max().unwrap_or(0);
    let place = |rows: &[Vec<Shape>]| -> BTreeMap<Shape, (usize, usize)> {
        let column = |(x, shapes): (usize, &Vec<Shape>)| {
            // Centre the column vertically.
            let top = highest - shapes.len();
            shapes.iter().enumerate().map(move |(y, shape)| (*shape, (x, top + 2 * y))).collect::<Vec<_>>()
        };
        rows.iter().enumerate().flat_map(column).collect()
    };
    for _ in 0..ROUNDS {
        let places = place(&rows);
        for column in &mut rows {
            // Sort by the neighbours' mean row, scaled by 1000.
            column.sort_by_cached_key(|shape| {
                let near: Vec<usize> = neighbours(*shape).iter().map(|other| places[other].1).collect();
                near.iter().sum::<usize>() * 1000 / near.len().max(1)
            });
        }
    }
    place(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_model::ClusterSpec;

    fn lab(yaml: &str) -> Topology {
        Topology::from_spec(&ClusterSpec::from_yaml("lab.yaml", yaml).unwrap()).unwrap()
    }

    #[test]
    fn shapes_do_not_overlap() {
        let labs = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/labs");
        for file in std::fs::read_dir(labs).unwrap() {
            let topology = lab(&std::fs::read_to_string(file.unwrap().path()).unwrap());
            let picture = Picture::new(&topology);
            let mut places: Vec<(usize, usize)> = picture.places.values().copied().collect();
            let shapes = places.len();
            places.sort_unstable();
            places.dedup();
            assert_eq!((places.len(), shapes), (shapes, picture.groups.len() + picture.networks.len()));
            let svg = picture.svg().into_string();
            assert_eq!(svg.matches("<line").count(), picture.wires.len());
            assert!(picture.wires.iter().all(|wire| picture.names(*wire).next().is_some()), "{svg}");
        }
    }

    #[test]
    fn a_small_lab_shows_each_router_with_its_addresses() {
        let xnet = lab(include_str!("../../../../examples/labs/xnet.yaml"));
        let svg = Picture::new(&xnet).svg().into_string();
        for node in xnet.nodes.iter().filter(|node| node.forwards) {
            let (nic, name) = (&node.nics[2], &node.name);
            assert!(svg.contains(&format!(">{name}<")), "{svg}");
            assert!(svg.contains(&format!(">{} {}<", nic.name, nic.addresses[0].addr())), "{svg}");
        }
    }

    #[test]
    fn hundreds_of_equal_nodes_are_one_box() {
        let many =
            lab("name: many\nimage: x\nnodes: {node: 500, router: 20}\nroles: {router: {first: 1001}}\n\
             networks:\n- {name: lan}\n- {name: inside}\naddresses: ['10.9{net}.0.{index}/16']\n");
        let picture = Picture::new(&many);
        assert_eq!((picture.groups.len(), picture.wires.len()), (2, 2));
        assert_eq!(picture.names(picture.wires[0]).count(), 500);
        assert!(picture.svg().into_string().contains("node1 … node500"));
    }
}
