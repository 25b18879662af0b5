//! Draws a run: its faults as bands over the latency of its operations.

use crate::{
    checks::Finding,
    history::{History, Operation, Outcome},
};
use maud::{Markup, html};
use std::{collections::BTreeSet, fmt::Write};
use stead_model::text::{excerpt, one_line};

const WIDTH: f64 = 1100.0;
const LEFT: f64 = 56.0;
const RIGHT: f64 = WIDTH - 16.0;
const PLOT_HEIGHT: f64 = 200.0;
const LANE_HEIGHT: f64 = 18.0;
/// The estimated width of a character of a label.
const CHARACTER_WIDTH: f64 = 6.7;
/// The latencies on the logarithmic axis, from the bottom.
const DECADES: [&str; 6] = ["0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s"];
const MAX_LABEL_BYTES: usize = 60;

pub(super) fn draw(history: &History, findings: &[Finding]) -> Markup {
    let Some(start_us) = history.start_us else { return html! {} };
    let ends = history.operations.iter().filter_map(|one| one.end_us);
    let last_us = ends.chain([history.stopped_us, start_us + 1]).max().unwrap_or_default();
    let x = |time_us: u64| {
        let share =
            time_us.clamp(start_us, last_us).saturating_sub(start_us) as f64 / (last_us - start_us) as f64;
        (LEFT + share * (RIGHT - LEFT)).round()
    };
    // Each label takes the first lane in which it overlaps nothing.
    let mut lanes: Vec<f64> = Vec::new();
    let bands = Vec::from_iter(history.faults.iter().map(|fault| {
        let label = excerpt(&one_line(&fault.description), MAX_LABEL_BYTES);
        let (from, to) = (x(fault.start_us), x(fault.end_us).max(x(fault.start_us) + 2.0));
        let length = label.chars().count() as f64 * CHARACTER_WIDTH;
        let label_x = (from + 3.0).min(WIDTH - length);
        let lane = lanes.iter().position(|end| *end <= label_x.min(from)).unwrap_or(lanes.len());
        lanes.resize(lanes.len().max(lane + 1), 0.0);
        lanes[lane] = to.max(label_x + length) + 4.0;
        (label, label_x, from, to, lane as f64 * LANE_HEIGHT)
    }));
    let top = lanes.len() as f64 * LANE_HEIGHT + 10.0;
    let bottom = top + PLOT_HEIGHT;
    let decade_height = PLOT_HEIGHT / (DECADES.len() - 1) as f64;
    let point = |one: &Operation| {
        let latency_us = one.end_us.unwrap_or(last_us).saturating_sub(one.start_us).max(1) as f64;
        let height = ((latency_us / 100.0).log10() * decade_height).clamp(0.0, PLOT_HEIGHT);
        (x(one.start_us) as i32, (bottom - height) as i32)
    };
    // Operations that would cover each other are drawn once, which limits the size of the drawing.
    let dots = |is_shown: fn(&Operation) -> bool| {
        let shown = history.operations.iter().filter(|one| one.start_us >= start_us && is_shown(one));
        let cells: BTreeSet<(i32, i32)> = shown.map(point).map(|(x, y)| (x / 2 * 2, y / 2 * 2)).collect();
        cells.iter().fold(String::new(), |mut path, (x, y)| {
            let _ = write!(path, "M{x} {y}h0");
            path
        })
    };
    let total_s = (last_us - start_us) / 1_000_000;
    let tick_s =
        [1, 2, 5, 10, 30, 60, 300, 1800].into_iter().find(|tick| total_s / tick < 16).unwrap_or(total_s / 10);
    html! {
        svg viewBox={ "0 0 " (WIDTH) " " (bottom + 24.0) } role="img" aria-label="Faults and latency over time" {
            @for (label, label_x, from, to, y) in &bands {
                rect.band x=(from) y=(y) width=(to - from) height=(bottom - y) { title { (label) } }
                text.label x=(label_x) y=(y + 13.0) { (label) }
            }
            @for (at, name) in DECADES.iter().enumerate() {
                @let y = bottom - at as f64 * decade_height;
                line.grid x1=(LEFT) x2=(RIGHT) y1=(y) y2=(y) {}
                text x=(LEFT - 6.0) y=(y + 4.0) text-anchor="end" { (name) }
            }
            @for second in (0..=total_s).step_by(tick_s as usize) {
                text x=(x(start_us + second * 1_000_000)) y=(bottom + 18.0) text-anchor="middle" { (second) " s" }
            }
            path.ok d=(dots(Operation::is_answered)) {}
            path.fail d=(dots(|one| one.outcome == Outcome::Fail && !one.is_answered())) {}
            path.info d=(dots(|one| one.outcome == Outcome::Info)) {}
            @for found in findings {
                @if let Some(moment) = found.moment_us {
                    line.moment x1=(x(moment)) x2=(x(moment)) y1=(top) y2=(bottom) { title { (one_line(&found.check)) } }
                }
                @for one in &found.operations {
                    circle.culprit cx=(point(one).0) cy=(point(one).1) r="5" { title { (one_line(one)) } }
                }
            }
        }
    }
}
