//! Draws a picture as SVG. Its text is monospaced, so that the size of a box follows from the length of its text.

use super::{
    Picture, Wire,
    layout::{MARGIN, Point, Rect},
};
use maud::{Html, html};
use stead_cluster_file::topology::{Segment, display::Group};

const STYLE: &str = include_str!("svg.css");
/// Upper bounds for the width of a character in the two font sizes of the style sheet, in pixels.
const NAME_CHARACTER: i64 = 8;
const SMALL_CHARACTER: i64 = 7;
/// The height of a row of text.
const ROW: i64 = 15;
const LEGEND: Point = Point { x: 720, y: 36 };

/// Returns the minimum size of each box: first those of the groups, then those of the networks.
pub fn box_sizes(groups: &[Group<'_>], networks: &[&Segment]) -> Vec<Point> {
    let of_group = |group: &Group<'_>| {
        // The live page replaces the role with the state.
        let state = if group.nodes.len() == 1 { "not running" } else { "999 of 1000 running" };
        box_size(&group.name(), &[group.nodes[0].role.as_str().len().max(state.len())])
    };
    let of_network = |network: &&Segment| {
        box_size(&network.name, &Vec::from_iter(details(network).iter().map(String::len)))
    };
    groups.iter().map(of_group).chain(networks.iter().map(of_network)).collect()
}

/// `details` has the length of each row below the name.
fn box_size(name: &str, details: &[usize]) -> Point {
    let widths = details.iter().map(|length| *length as i64 * SMALL_CHARACTER);
    let width = widths.fold(name.chars().count() as i64 * NAME_CHARACTER, i64::max);
    Point { x: width + 24, y: (details.len() as i64 + 1) * ROW + 16 }
}

pub fn label_size(characters: usize) -> Point {
    Point { x: characters as i64 * SMALL_CHARACTER, y: 2 * ROW }
}

/// Returns the rows below a network's name.
fn details(network: &Segment) -> Vec<String> {
    let over = network.over.join(", ");
    let carrier = match network.vlan {
        _ if over.is_empty() => None,
        Some(id) => Some(format!("VLAN {id} on {over}")),
        None => Some(format!("bond of {over}")),
    };
    network.prefixes.first().map(ToString::to_string).into_iter().chain(carrier).collect()
}

impl Picture<'_> {
    /// Renders the SVG. Groups have the IDs `g0`, `g1` and so on. Wires have the IDs `w0` and so on, and their labels
    /// `l0` and so on.
    pub fn svg(&self) -> Html {
        let width = self.layout.size.x.max(LEGEND.x);
        let height = self.layout.size.y + LEGEND.y;
        let wires = Vec::from_iter(self.wires.iter().enumerate());
        let (group_boxes, network_boxes) = self.layout.boxes.split_at(self.groups.len());
        html! {
            svg xmlns="http://www.w3.org/2000/svg" viewBox={ "0 0 " (width) " " (height) } width=(width) height=(height) role="img" {
                style { (Html::from_already_escaped_const(STYLE)) }
                rect width="100%" height="100%" fill="#fff" {}
                @for edge in wires.chunk_by(|(_, one), (_, next)| one.edge == next.edge) {
                    g.edge { @for (id, wire) in edge { (self.line(*id, wire)) (self.label(*id, wire)) } }
                }
                @for (network, rect) in self.networks.iter().zip(network_boxes) {
                    g.network { title { (network) } (text_box(rect, 23, &network.name, &details(network))) }
                }
                @for (id, (group, rect)) in self.groups.iter().zip(group_boxes).enumerate() {
                    @let first = group.nodes[0];
                    g.nodes.forwards[first.forwards] id={ "g" (id) } {
                        (text_box(rect, 6, &group.name(), &[first.role.to_string()]))
                    }
                }
                (legend(self.layout.size.y))
            }
        }
    }

    fn line(&self, id: usize, wire: &Wire<'_>) -> Html {
        let halves = self.layout.edges[wire.edge].map(|half| half.points);
        let points = match wire.half {
            Some(half) => halves[half].to_vec(),
            None => vec![halves[0][0], halves[0][1], halves[1][1], halves[1][0]],
        };
        let points = Vec::from_iter(points.iter().map(|point| format!("{},{}", point.x, point.y)));
        html! { g.wire id={ "w" (id) } { title { (wire.network) } polyline points=(points.join(" ")) {} } }
    }

    /// Renders a wire's interface and address, and below them a text for traffic or faults.
    fn label(&self, id: usize, wire: &Wire<'_>) -> Html {
        let half = self.layout.edges[wire.edge][wire.half.unwrap_or(0)];
        let Some(rect) = half.label else { return html! {} };
        let (x, anchor) = match rect.origin.x < half.points[0].x {
            true => (rect.end().x, "end"),
            false => (rect.origin.x, "start"),
        };
        let y = rect.centre().y;
        html! {
            g.label id={ "l" (id) } {
                @if self.groups[wire.group].nodes.len() == 1 {
                    title { @for address in &wire.nic.addresses { (address) " " } }
                }
                text class=(anchor) x=(x) y=(y - 5) { (wire.heading) }
                text class={ (anchor) " state" } x=(x) y=(y + 12) { (wire.idle_text()) }
            }
        }
    }
}

fn text_box(rect: &Rect, radius: i64, name: &str, details: &[String]) -> Html {
    let centre = rect.centre();
    let baseline = centre.y + 4 - details.len() as i64 * ROW / 2;
    html! {
        rect x=(rect.origin.x) y=(rect.origin.y) width=(rect.size.x) height=(rect.size.y) rx=(radius) {}
        text.name x=(centre.x) y=(baseline) { (name) }
        @for (row, detail) in (1_i64..).zip(details) { text.more x=(centre.x) y=(baseline + row * ROW) { (detail) } }
    }
}

fn legend(top: i64) -> Html {
    let y = top + LEGEND.y / 2;
    // A box has a corner radius, and a line has none.
    let entries = [
        ("nodes", Some(3), "node"),
        ("nodes forwards", Some(3), "router"),
        ("nodes unwell", Some(3), "not running"),
        ("network", Some(7), "network"),
        ("wire busy", None, "traffic"),
        ("wire bad", None, "fault"),
    ];
    html! {
        g.legend {
            @for (x, (class, radius, text)) in (MARGIN..).step_by(120).zip(entries) {
                g class=(class) {
                    @if let Some(radius) = radius { rect x=(x) y=(y - 11) width="24" height="14" rx=(radius) {} }
                    @else { path d={ "M" (x) " " (y - 4) "h24" } {} }
                }
                text.more.start x=(x + 30) y=(y) { (text) }
            }
        }
    }
}
