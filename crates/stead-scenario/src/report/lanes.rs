//! Draws a violation: one lane for each process, and one bar from the start to the end of each operation.
//!
//! The horizontal axis shows only the order of the events. A stale read can follow its write by microseconds or minutes.

use crate::{
    checks::Finding,
    history::{Operation, Outcome},
};
use maud::{Html, html};
use std::collections::BTreeSet;
use stead_core::text::{excerpt, one_line};

const MIN_WIDTH: f64 = 1100.0;
const LEFT: f64 = 90.0;
const LANE_HEIGHT: f64 = 30.0;
const BAR_HEIGHT: f64 = 22.0;
/// The least distance between two events.
const STEP: f64 = 14.0;
/// The estimated width of a character of a label.
const CHARACTER_WIDTH: f64 = 6.7;
const MAX_LABEL_BYTES: usize = 36;

/// The start or the end of the operation with an index.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Event {
    time_us: u64,
    is_end: bool,
    index: usize,
}

#[derive(Clone, Copy, Default)]
struct Bar {
    left: f64,
    right: f64,
}

/// Draws nothing unless the finding blames one operation.
pub(super) fn draw(finding: &Finding) -> Html {
    let Some(culprit) = finding.culprit else { return html! {} };
    let operations = &finding.operations;
    let labels: Vec<String> = operations.iter().map(label).collect();
    let bars = lay_out(operations, &labels);
    let width = bars.iter().map(|bar| bar.right + STEP).fold(MIN_WIDTH, f64::max);
    let processes: BTreeSet<u64> = operations.iter().map(|operation| operation.process).collect();
    let top = |process: u64| processes.range(..process).count() as f64 * LANE_HEIGHT + 4.0;
    let height = processes.len() as f64 * LANE_HEIGHT + 4.0;
    html! {
        svg viewBox={ "0 0 " (width) " " (height) } role="img" aria-label="The operations of each process" {
            @for process in &processes {
                @let y = top(*process) + BAR_HEIGHT / 2.0;
                text x="0" y=(y + 4.0) { "process " (process) }
                line.grid x1=(LEFT) x2=(width) y1=(y + LANE_HEIGHT / 2.0) y2=(y + LANE_HEIGHT / 2.0) {}
            }
            @for (index, operation) in operations.iter().enumerate() {
                @let Bar { left, right } = bars[index];
                @let y = top(operation.process);
                g {
                    title { (one_line(operation)) }
                    rect.bar.culprit[index == culprit].unknown[operation.outcome == Outcome::Info]
                        .refused[operation.outcome == Outcome::Fail]
                        x=(left) y=(y) width=(right - left) height=(BAR_HEIGHT) rx="4" {}
                    text x=((left + right) / 2.0) y=(y + 15.0) text-anchor="middle" { (labels[index]) }
                }
            }
        }
    }
}

fn label(operation: &Operation) -> String {
    let call = excerpt(&one_line(operation.call()), MAX_LABEL_BYTES);
    match operation.outcome {
        Outcome::Ok => call,
        Outcome::Fail => format!("{call}: failed"),
        Outcome::Info => format!("{call}: unknown"),
    }
}

/// Places the events from left to right, with room for each label.
fn lay_out(operations: &[Operation], labels: &[String]) -> Vec<Bar> {
    let mut events = BTreeSet::new();
    for (index, operation) in operations.iter().enumerate() {
        events.insert(Event { time_us: operation.start_us, is_end: false, index });
        events.insert(Event { time_us: operation.end_us.unwrap_or(u64::MAX), is_end: true, index });
    }
    let mut bars = vec![Bar::default(); operations.len()];
    let mut x = LEFT;
    for Event { is_end, index, .. } in events {
        if is_end {
            let label_width = labels[index].chars().count() as f64 * CHARACTER_WIDTH + STEP;
            x = x.max(bars[index].left + label_width).round();
            bars[index].right = x;
        } else {
            bars[index].left = x;
        }
        x += STEP;
    }
    bars
}
