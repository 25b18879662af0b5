//! Draws a topology as SVG, with networks as ellipses and nodes as boxes, in columns from left to right.
//!
//! Similar nodes share a box, so that a lab with hundreds of nodes fits in a window.

use maud::{Markup, PreEscaped, html};
use std::collections::{BTreeMap, VecDeque};
use stead_model::{
    Topology,
    cluster::topology::{Segment, display::Group},
};

const STYLE: &str = include_str!("picture.css");
/// Column and row spacing and box sizes, in pixels.
const COLUMN: usize = 240;
const ROW: usize = 92;
const WIDTH: usize = 140;
const HEIGHT: usize = 54;
const MARGIN: usize = 20;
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
        let groups = topology.groups();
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

    /// Renders the SVG. Boxes have the IDs `g0`, `g1` and so on. Lines have the IDs `w0`, `w1` and so on.
    pub fn svg(&self) -> Markup {
        let all = || self.places.keys().map(|shape| self.at(*shape));
        let width = all().map(|(x, _)| x).max().unwrap_or(0) + WIDTH / 2 + MARGIN;
        let height = all().map(|(_, y)| y).max().unwrap_or(0) + HEIGHT / 2 + MARGIN;
        html! {
            svg xmlns="http://www.w3.org/2000/svg" viewBox={ "0 0 " (width) " " (height) } width=(width) height=(height) role="img" {
                style { (PreEscaped(STYLE)) }
                @for (at, wire) in self.wires.iter().enumerate() { (self.wire(at, *wire)) }
                @for (at, network) in self.networks.iter().enumerate() { (self.network(at, network)) }
                @for (at, group) in self.groups.iter().enumerate() { (self.nodes(at, group)) }
            }
        }
    }

    fn wire(&self, at: usize, (group, network): (usize, usize)) -> Markup {
        let ((x1, y1), (x2, y2)) = (self.at(Shape::Nodes(group)), self.at(Shape::Network(network)));
        let (x, y) = ((x1 + x2) / 2, (y1 + y2) / 2);
        let nic = self.groups[group].nodes[0].nic_on(&self.networks[network].name);
        html! {
            g.wire id={ "w" (at) } {
                title { (self.groups[group].name()) " " (nic.map(|nic| nic.name.as_str()).unwrap_or_default()) }
                line x1=(x1) y1=(y1) x2=(x2) y2=(y2) {}
                text x=(x) y=(y - 7) {}
            }
        }
    }

    fn network(&self, at: usize, network: &Segment) -> Markup {
        let (x, y) = self.at(Shape::Network(at));
        let prefix = network.prefixes.first().map(ToString::to_string).unwrap_or_default();
        html! {
            g.network {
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
        let mut next = VecDeque::from([(first, 0)]);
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
