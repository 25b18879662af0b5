//! Draws a run over time: its faults as bands, the exits and starts of services, and the latency of each kind of
//! operation.

use crate::{
    checks::{Finding, availability, exits},
    history::{History, Operation, Outcome},
};
use maud::{Html, html};
use std::{cmp::Reverse, collections::BTreeSet, fmt::Write};
use stead_core::text::{excerpt, one_line};

const WIDTH: f64 = 1100.0;
const LEFT: f64 = 76.0;
const RIGHT: f64 = WIDTH - 20.0;
const LANE_HEIGHT: f64 = 18.0;
const PLOT_HEIGHT: f64 = 100.0;
const TITLE_HEIGHT: f64 = 30.0;
const AXIS_HEIGHT: f64 = 24.0;
/// The estimated width of a character of a label.
const CHARACTER_WIDTH: f64 = 6.7;
/// The latencies on the logarithmic axis, from the bottom.
const DECADES: [&str; 6] = ["0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s"];
const DECADE_HEIGHT: f64 = PLOT_HEIGHT / (DECADES.len() - 1) as f64;
const MAX_LABEL_BYTES: usize = 60;
const MAX_NODE_BYTES: usize = 10;
/// If there are more kinds of operation, the rarest ones share the last plot.
const MAX_PLOTS: usize = 8;

/// Converts times to horizontal positions.
#[derive(Clone, Copy)]
struct Axis {
    start_us: u64,
    end_us: u64,
}

struct Band {
    label: String,
    label_x: f64,
    left: f64,
    right: f64,
    lane: usize,
}

struct Plot<'a> {
    title: String,
    operations: Vec<&'a Operation>,
}

pub(super) fn draw(history: &History, start_us: u64, findings: &[Finding]) -> Html {
    let ends = history.operations.iter().filter_map(|operation| operation.end_us);
    let axis = Axis { start_us, end_us: ends.fold(history.stopped_us.max(start_us + 1), u64::max) };
    let bands = bands(history, axis);
    let nodes = nodes_with_events(history);
    let plots = plots(history);

    let nodes_top = bands.iter().map(|band| band.lane + 1).max().unwrap_or(0) as f64 * LANE_HEIGHT;
    let plots_top = nodes_top + nodes.len() as f64 * LANE_HEIGHT;
    let bottom_of = |count: usize| plots_top + count as f64 * (TITLE_HEIGHT + PLOT_HEIGHT);
    let bottom = bottom_of(plots.len());
    html! {
        svg viewBox={ "0 0 " (WIDTH) " " (bottom + AXIS_HEIGHT) } role="img" aria-label="Faults and latency over time" {
            @for band in &bands {
                @let y = band.lane as f64 * LANE_HEIGHT;
                rect.band x=(band.left) y=(y) width=(band.right - band.left) height=(bottom - y) { title { (band.label) } }
                text.label x=(band.label_x) y=(y + 13.0) { (band.label) }
            }
            @for (lane, node) in nodes.iter().enumerate() {
                (events(history, node, axis, nodes_top + (lane as f64 + 0.5) * LANE_HEIGHT))
            }
            @for (index, plot) in plots.iter().enumerate() { (plot.draw(findings, axis, bottom_of(index + 1))) }
            @for finding in findings {
                @if let Some(x) = finding.moment_us.map(|time| axis.x(time)) {
                    line.moment x1=(x) x2=(x) y1=(nodes_top) y2=(bottom) { title { (one_line(&finding.check)) } }
                }
            }
            (axis.draw(bottom + 18.0))
        }
    }
}

impl Axis {
    fn x(self, time_us: u64) -> f64 {
        let elapsed_us = time_us.clamp(self.start_us, self.end_us) - self.start_us;
        (LEFT + elapsed_us as f64 / (self.end_us - self.start_us) as f64 * (RIGHT - LEFT)).round()
    }

    fn draw(self, y: f64) -> Html {
        let total_s = (self.end_us - self.start_us) / 1_000_000;
        let mut ticks_s = [1, 2, 5, 10, 30, 60, 300, 1800].into_iter();
        let tick_s = ticks_s.find(|tick| total_s / tick < 16).unwrap_or(total_s / 10);
        html! {
            @for second in (0..=total_s).step_by(tick_s as usize) {
                text x=(self.x(self.start_us + second * 1_000_000)) y=(y) text-anchor="middle" { (second) " s" }
            }
        }
    }
}

/// Each label takes the first lane in which it overlaps nothing.
fn bands(history: &History, axis: Axis) -> Vec<Band> {
    let mut lane_ends: Vec<f64> = Vec::new();
    let mut bands = Vec::new();
    for fault in &history.faults {
        let label = excerpt(&one_line(&fault.description), MAX_LABEL_BYTES);
        let left = axis.x(fault.start_us);
        let right = axis.x(fault.end_us).max(left + 2.0);
        let label_width = label.chars().count() as f64 * CHARACTER_WIDTH;
        let label_x = (left + 3.0).min(WIDTH - label_width);
        let lane = lane_ends.iter().position(|end| *end <= label_x.min(left)).unwrap_or(lane_ends.len());
        lane_ends.resize(lane_ends.len().max(lane + 1), 0.0);
        lane_ends[lane] = right.max(label_x + label_width) + 4.0;
        bands.push(Band { label, label_x, left, right, lane });
    }
    bands
}

fn nodes_with_events(history: &History) -> BTreeSet<&str> {
    let started =
        history.services.iter().flat_map(|services| &services.starts).map(|start| start.node.as_str());
    started.chain(exits::unexplained(history).map(|exit| exit.node.as_str())).collect()
}

/// Draws the starts of a node's services, and the exits that no fault caused.
fn events(history: &History, node: &str, axis: Axis, y: f64) -> Html {
    let starts = history.services.iter().flat_map(|services| &services.starts);
    html! {
        text x=(LEFT - 8.0) y=(y + 4.0) text-anchor="end" { (excerpt(&one_line(node), MAX_NODE_BYTES)) }
        @for start in starts.filter(|start| start.node == node) {
            path.start d={ "M" (axis.x(start.time_us)) " " (y - 5.0) "l5 9h-10z" } {
                title { (one_line(&start.service)) " started" }
            }
        }
        @for exit in exits::unexplained(history).filter(|exit| exit.node == node) {
            path.exit d={ "M" (axis.x(exit.time_us) - 4.0) " " (y - 4.0) "l8 8m0-8l-8 8" } {
                title { (one_line(&exit.service)) " ended with " (one_line(&exit.status)) }
            }
        }
    }
}

fn plots(history: &History) -> Vec<Plot<'_>> {
    let mut plots = Vec::new();
    for (workload, name) in history.workloads.iter().enumerate() {
        for (kind, operations) in availability::kinds(history, workload, u64::MAX) {
            plots.push(Plot {
                title: excerpt(&one_line(format!("{kind}: {name}")), 2 * MAX_LABEL_BYTES),
                operations,
            });
        }
    }
    if plots.len() > MAX_PLOTS {
        plots.sort_by_key(|plot| Reverse(plot.operations.len()));
        let operations = plots.drain(MAX_PLOTS - 1..).flat_map(|plot| plot.operations).collect();
        plots.push(Plot { title: "other operations".to_owned(), operations });
    }
    plots
}

/// Returns the position of an operation in the plot that ends at `bottom`.
fn point(operation: &Operation, axis: Axis, bottom: f64) -> (i32, i32) {
    let end_us = operation.end_us.unwrap_or(axis.end_us);
    let latency_us = end_us.saturating_sub(operation.start_us).max(1);
    // The lowest of the decades is 100 µs.
    let decades = (latency_us as f64 / 100.0).log10();
    let height = (decades * DECADE_HEIGHT).clamp(0.0, PLOT_HEIGHT);
    (axis.x(operation.start_us) as i32, (bottom - height) as i32)
}

impl Plot<'_> {
    /// Returns an SVG path with a dot for each selected operation.
    fn dots(&self, axis: Axis, bottom: f64, is_selected: fn(&Operation) -> bool) -> String {
        // Operations that would cover each other are drawn once, which limits the size of the drawing.
        let mut cells = BTreeSet::new();
        for operation in &self.operations {
            if operation.start_us >= axis.start_us && is_selected(operation) {
                let (x, y) = point(operation, axis, bottom);
                cells.insert((x / 2 * 2, y / 2 * 2));
            }
        }
        let mut path = String::new();
        for (x, y) in cells {
            let _ = write!(path, "M{x} {y}h0");
        }
        path
    }

    fn draw(&self, findings: &[Finding], axis: Axis, bottom: f64) -> Html {
        let evidence = findings.iter().flat_map(|finding| &finding.operations);
        html! {
            text.title x=(LEFT) y=(bottom - PLOT_HEIGHT - 8.0) { (self.title) }
            @for (index, name) in DECADES.iter().enumerate() {
                @let y = bottom - index as f64 * DECADE_HEIGHT;
                line.grid x1=(LEFT) x2=(RIGHT) y1=(y) y2=(y) {}
                text x=(LEFT - 8.0) y=(y + 4.0) text-anchor="end" { (name) }
            }
            path.ok d=(self.dots(axis, bottom, Operation::is_answered)) {}
            path.fail d=(self.dots(axis, bottom, |operation| operation.outcome == Outcome::Fail && !operation.is_answered())) {}
            path.info d=(self.dots(axis, bottom, |operation| operation.outcome == Outcome::Info)) {}
            @for operation in evidence.filter(|operation| self.operations.contains(operation)) {
                @let (x, y) = point(operation, axis, bottom);
                circle.evidence cx=(x) cy=(y) r="5" { title { (one_line(operation)) } }
            }
        }
    }
}
