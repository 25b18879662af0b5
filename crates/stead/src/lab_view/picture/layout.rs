//! Computes the coordinates of a graph's boxes, lines and labels, in pixels.
//!
//! Each tier consists of bands, which keeps every line away from the boxes and labels of others:
//!
//! ```text
//!  boxes   labels  lanes   gap   labels  boxes
//! ┌─────┐ eth1
//! │     ├──────────────────╮    eth1    ┌─────┐
//! │     │ eth2              ╰───────────┤     │
//! │     ├───────────╮                   └─────┘
//! └─────┘           │  an edge within the tier
//! ```
//!
//! The code calculates from left to right. For a picture from top to bottom, it transposes its input and its result.

use super::tiers::{Graph, Kind};
use std::{cmp::Ordering, collections::BTreeMap};

pub const MARGIN: i64 = 20;
/// The distance between the boxes of a tier.
const SPACING: i64 = 22;
/// The distance between parallel edges within a tier.
const LANE: i64 = 16;
/// The space around a label.
const PADDING: i64 = 5;
/// The gap between two tiers grows with the slope of its edges, within these limits.
const MIN_GAP: i64 = 16;
const MAX_GAP: i64 = 260;
/// A wider picture is drawn from top to bottom, if that makes it narrower.
pub const MAX_WIDTH: i64 = 1600;

/// A position or a size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Point {
    pub x: i64,
    pub y: i64,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Rect {
    /// The top left corner.
    pub origin: Point,
    pub size: Point,
}

impl Rect {
    /// Returns the bottom right corner.
    pub fn end(&self) -> Point {
        Point { x: self.origin.x + self.size.x, y: self.origin.y + self.size.y }
    }

    pub fn centre(&self) -> Point {
        middle(self.origin, self.end())
    }
}

/// Half of an edge.
#[derive(Debug, Clone, Copy)]
pub struct Half {
    /// The point on the box, the bend, and the middle of the edge.
    pub points: [Point; 3],
    /// Absent at a network.
    pub label: Option<Rect>,
}

pub struct Layout {
    /// The box of each vertex.
    pub boxes: Vec<Rect>,
    /// The halves of each edge, in the order of its vertices.
    pub edges: Vec<[Half; 2]>,
    pub size: Point,
}

impl Layout {
    /// `sizes` has the minimum size of each vertex's box. All labels have the size `label`.
    pub fn new(graph: &Graph<'_>, sizes: &[Point], label: Point) -> Self {
        let tiers = graph.tiers();
        let [horizontal, vertical] = [Direction::Right, Direction::Down]
            .map(|direction| Draft::new(graph, &tiers, label, direction).finish(sizes));
        if horizontal.size.x <= MAX_WIDTH.max(vertical.size.x) { horizontal } else { vertical }
    }
}

#[derive(Clone, Copy)]
enum Direction {
    Right,
    Down,
}

impl Direction {
    fn point(self, point: Point) -> Point {
        match self {
            Self::Right => point,
            Self::Down => Point { x: point.y, y: point.x },
        }
    }

    fn rect(self, rect: Rect) -> Rect {
        Rect { origin: self.point(rect.origin), size: self.point(rect.size) }
    }
}

/// The sides of a box or a tier, as indices.
const LEFT: usize = 0;
const RIGHT: usize = 1;

/// The point at which an edge meets a box.
#[derive(Clone, Copy, Default)]
struct Port {
    side: usize,
    /// The vertical distance from the centre of the box.
    offset: i64,
    /// The horizontal position at which the line bends.
    bend: i64,
}

struct Draft<'a> {
    graph: &'a Graph<'a>,
    tiers: &'a [Vec<usize>],
    direction: Direction,
    label: Point,
    /// The tier of each vertex, and its index in that tier.
    places: Vec<(usize, usize)>,
    /// For each side of each vertex, its ports from top to bottom, as (edge, end).
    sides: Vec<[Vec<(usize, usize)>; 2]>,
    ports: Vec<[Port; 2]>,
    boxes: Vec<Rect>,
}

impl<'a> Draft<'a> {
    fn new(graph: &'a Graph<'a>, tiers: &'a [Vec<usize>], label: Point, direction: Direction) -> Self {
        let vertices = graph.kinds.len();
        let mut places = vec![(0, 0); vertices];
        for (tier, members) in tiers.iter().enumerate() {
            for (index, &vertex) in members.iter().enumerate() {
                places[vertex] = (tier, index);
            }
        }
        Self {
            graph,
            tiers,
            direction,
            label: direction.point(label),
            places,
            sides: vec![Default::default(); vertices],
            ports: vec![Default::default(); graph.edges.len()],
            boxes: vec![Rect::default(); vertices],
        }
    }

    fn finish(mut self, sizes: &[Point]) -> Layout {
        self.assign_sides();
        self.spread_ports(sizes);
        let y = self.place_vertically();
        let x = self.place_horizontally();
        Layout {
            boxes: self.boxes.iter().map(|rect| self.direction.rect(*rect)).collect(),
            edges: (0..self.ports.len()).map(|edge| [0, 1].map(|end| self.half(edge, end))).collect(),
            size: self.direction.point(Point { x, y }),
        }
    }

    /// Orders the ports so that the edges of one box do not cross each other.
    fn assign_sides(&mut self) {
        let mut ends = Vec::new();
        for (edge, vertices) in self.graph.edges.iter().enumerate() {
            for end in [0, 1] {
                let (tier, index) = self.places[vertices[end]];
                let (other_tier, other_index) = self.places[vertices[1 - end]];
                let side = if other_tier < tier || other_tier == 0 { LEFT } else { RIGHT };
                // Edges within the tier are outermost, and nested.
                let order = match other_index.cmp(&index) {
                    _ if other_tier != tier => (Ordering::Equal, other_index, edge),
                    Ordering::Less => (Ordering::Less, usize::MAX - other_index, edge),
                    _ => (Ordering::Greater, usize::MAX - other_index, usize::MAX - edge),
                };
                ends.push((order, edge, end, side));
            }
        }
        ends.sort_unstable();
        for (_, edge, end, side) in ends {
            self.ports[edge][end].side = side;
            self.sides[self.graph.edges[edge][end]][side].push((edge, end));
        }
    }

    /// Gives each port room for its label, and enlarges the boxes to fit. The lines of a network meet in one point.
    fn spread_ports(&mut self, sizes: &[Point]) {
        for (vertex, size) in sizes.iter().enumerate() {
            let pitch = if self.has_labels(vertex) { self.label.y + 2 * PADDING } else { 0 };
            let mut size = self.direction.point(*size);
            for side in &self.sides[vertex] {
                let span = (side.len() as i64 - 1) * pitch;
                size.y = size.y.max(span + 2 * LANE);
                for (index, &(edge, end)) in (0..).zip(side) {
                    self.ports[edge][end].offset = index * pitch - span / 2;
                }
            }
            self.boxes[vertex].size = size;
        }
    }

    fn has_labels(&self, vertex: usize) -> bool {
        self.graph.kinds[vertex] != Kind::Network
    }

    /// Returns the vertical distance from a port to the top of its label.
    fn label_offset(&self) -> i64 {
        match self.direction {
            // The line passes between the label's two rows.
            Direction::Right => -self.label.y / 2,
            Direction::Down => PADDING,
        }
    }

    /// Returns the height of a box, including a label that extends below it.
    fn extent(&self, vertex: usize) -> i64 {
        let height = self.boxes[vertex].size.y;
        let labelled = self.sides[vertex].iter().flatten().filter(|_| self.has_labels(vertex));
        let ports = labelled.map(|&(edge, end)| height / 2 + self.ports[edge][end].offset);
        ports.map(|y| y + self.label_offset() + self.label.y).fold(height, i64::max)
    }

    /// Packs the tallest tier, and aligns the others with it, working outwards. Returns the picture's height.
    fn place_vertically(&mut self) -> i64 {
        let tiers = self.tiers;
        let height = |tier: &usize| tiers[*tier].iter().map(|v| self.extent(*v) + SPACING).sum::<i64>();
        let tallest = (0..tiers.len()).max_by_key(height).unwrap_or(0);
        let mut centres = BTreeMap::new();
        for tier in tiers[tallest..].iter().chain(tiers[..tallest].iter().rev()) {
            let mut shifts = Vec::new();
            let mut y = 0;
            for &vertex in tier {
                self.boxes[vertex].origin.y = y;
                y += self.extent(vertex) + SPACING;
                let target = self.graph.barycentre(vertex, &centres);
                shifts.push(target.map(|target| target - self.boxes[vertex].centre().y));
            }
            for (&vertex, shift) in tier.iter().zip(non_decreasing(&shifts)) {
                self.boxes[vertex].origin.y += shift;
                centres.insert(vertex, self.boxes[vertex].centre().y);
            }
        }
        let top = self.boxes.iter().map(|rect| rect.origin.y).min().unwrap_or(0);
        for rect in &mut self.boxes {
            rect.origin.y += MARGIN - top;
        }
        (0..self.boxes.len()).map(|v| self.boxes[v].origin.y + self.extent(v)).fold(0, i64::max) + MARGIN
    }

    /// Places the bands of each tier. Returns the picture's width.
    fn place_horizontally(&mut self) -> i64 {
        let mut x = MARGIN;
        for tier in self.tiers {
            let slopes = self.ports_of(tier, LEFT).filter(|(edge, _)| !self.is_within_tier(*edge));
            let rise = slopes.map(|(edge, _)| self.rise(edge)).max();
            x += rise.map_or(0, |rise| (rise / 2).clamp(MIN_GAP, MAX_GAP));
            x += self.place_bends(tier, LEFT, x);
            let width = tier.iter().map(|vertex| self.boxes[*vertex].size.x).fold(0, i64::max);
            for &vertex in tier {
                self.boxes[vertex].origin.x = x;
                self.boxes[vertex].size.x = width;
            }
            x += width;
            x += self.place_bends(tier, RIGHT, x);
        }
        x + MARGIN
    }

    /// Places the labels' band and the lanes on one side of a tier, starting at `x`. Returns their width.
    fn place_bends(&mut self, tier: &[usize], side: usize, x: i64) -> i64 {
        let ports = Vec::from_iter(self.ports_of(tier, side));
        let has_labels = ports.iter().any(|&(edge, end)| self.has_labels(self.graph.edges[edge][end]));
        let labels = if has_labels { self.label.x + 2 * PADDING } else { 0 };
        let inner = ports.iter().filter(|(edge, end)| *end == 0 && self.is_within_tier(*edge));
        let lanes = self.lanes(inner.map(|(edge, _)| *edge).collect());
        let width = labels + lanes.values().max().map_or(0, |last| (last + 1) * LANE);
        for (edge, end) in ports {
            let distance = lanes.get(&edge).map_or(width, |lane| labels + lane * LANE);
            self.ports[edge][end].bend = if side == LEFT { x + width - distance } else { x + distance };
        }
        width
    }

    /// Numbers the lanes of edges within a tier from 1. An edge runs outside the shorter edges that it passes.
    fn lanes(&self, mut edges: Vec<usize>) -> BTreeMap<usize, i64> {
        edges.sort_by_key(|edge| self.rise(*edge));
        let mut lanes: BTreeMap<usize, i64> = BTreeMap::new();
        let mut taken: Vec<([i64; 2], i64)> = Vec::new();
        for edge in edges {
            let mut span = [0, 1].map(|end| self.bend(edge, end).y);
            span.sort_unstable();
            let passed = taken.iter().filter(|(other, _)| other[0] <= span[1] && span[0] <= other[1]);
            let lane = passed.map(|(_, lane)| *lane).fold(0, i64::max) + 1;
            taken.push((span, lane));
            lanes.insert(edge, lane);
        }
        lanes
    }

    fn ports_of(&self, tier: &[usize], side: usize) -> impl Iterator<Item = (usize, usize)> {
        tier.iter().flat_map(move |vertex| self.sides[*vertex][side].iter().copied())
    }

    fn is_within_tier(&self, edge: usize) -> bool {
        let [from, to] = self.graph.edges[edge];
        self.places[from].0 == self.places[to].0
    }

    /// Returns the vertical distance between the ends of an edge.
    fn rise(&self, edge: usize) -> i64 {
        (self.bend(edge, 0).y - self.bend(edge, 1).y).abs()
    }

    fn bend(&self, edge: usize, end: usize) -> Point {
        let port = self.ports[edge][end];
        Point { x: port.bend, y: self.boxes[self.graph.edges[edge][end]].centre().y + port.offset }
    }

    fn half(&self, edge: usize, end: usize) -> Half {
        let vertex = self.graph.edges[edge][end];
        let rect = self.boxes[vertex];
        let bend = self.bend(edge, end);
        let (x, label_x) = match self.ports[edge][end].side {
            LEFT => (rect.origin.x, rect.origin.x - PADDING - self.label.x),
            _ => (rect.end().x, rect.end().x + PADDING),
        };
        let label = Rect { origin: Point { x: label_x, y: bend.y + self.label_offset() }, size: self.label };
        let points = [Point { x, y: bend.y }, bend, middle(bend, self.bend(edge, 1 - end))];
        Half {
            points: points.map(|point| self.direction.point(point)),
            label: self.has_labels(vertex).then(|| self.direction.rect(label)),
        }
    }
}

fn middle(from: Point, to: Point) -> Point {
    Point { x: (from.x + to.x).div_euclid(2), y: (from.y + to.y).div_euclid(2) }
}

/// Returns the non-decreasing sequence that is closest to `targets` (pool adjacent violators). Packed boxes that are
/// shifted by such a sequence cannot overlap. A missing target repeats the one before it.
fn non_decreasing(targets: &[Option<i64>]) -> Vec<i64> {
    let mut previous = targets.iter().find_map(|target| *target).unwrap_or(0);
    let mut pools: Vec<(i64, i64)> = Vec::new();
    for target in targets {
        previous = target.unwrap_or(previous);
        let mut sum = previous;
        let mut count = 1;
        while let Some((more, members)) = pools.pop_if(|(more, members)| *more / *members > sum / count) {
            sum += more;
            count += members;
        }
        pools.push((sum, count));
    }
    pools.into_iter().flat_map(|(sum, count)| (0..count).map(move |_| sum / count)).collect()
}
