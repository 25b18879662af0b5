//! Selects the lines of each node around the moments that matter: findings, exits and restarts.

use super::{Line, Logs};
use crate::{
    checks::{Finding, exits},
    history::History,
};
use std::collections::{BTreeMap, BTreeSet};

/// The lines that are shown on each side of a finding, and of an exit or a start.
const LINES_AROUND_FINDING: usize = 60;
const LINES_AROUND_EVENT: usize = 25;
/// Earlier lines are left out, except for the last few.
const WINDOW_US: i64 = 10_000_000;
const MIN_LINES: usize = 5;
/// A service that keeps restarting shows only this many of its first events, and of its last ones.
const EVENTS_AT_EACH_END: usize = 4;
/// The end of a run that has no recorded end. It follows all lines, and gets no mark.
const UNKNOWN_END_US: i64 = i64::MAX;

/// The rows of each node.
pub(crate) type Excerpts = BTreeMap<String, Vec<Row>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Row {
    Line(Line),
    Mark {
        time_us: i64,
        text: String,
    },
    /// This many lines are left out.
    Gap(usize),
}

struct Moment<'a> {
    time_us: i64,
    text: String,
    /// Limits the lines to those of one service.
    service: Option<&'a str>,
}

impl<'a> Moment<'a> {
    fn new(time_us: u64, text: String, service: Option<&'a str>) -> Self {
        Self { time_us: time_us as i64, text, service }
    }

    fn concerns(&self, line: &Line) -> bool {
        self.service.is_none_or(|service| line.source == service)
    }

    fn mark(&self) -> Row {
        Row::Mark { time_us: self.time_us, text: self.text.clone() }
    }
}

impl Logs {
    pub fn excerpts(&self, history: &History, findings: &[Finding]) -> Excerpts {
        let mut excerpts = Excerpts::new();
        for (node, lines) in &self.nodes {
            let moments = moments(history, findings, node);
            excerpts.insert(node.clone(), rows(lines, &moments));
        }
        excerpts
    }

    /// Returns the last lines of each node.
    pub fn ends(&self) -> Excerpts {
        let mut excerpts = Excerpts::new();
        for (node, lines) in &self.nodes {
            let skipped = lines.len().saturating_sub(LINES_AROUND_FINDING);
            excerpts.insert(node.clone(), lines[skipped..].iter().cloned().map(Row::Line).collect());
        }
        excerpts
    }
}

fn moments<'a>(history: &'a History, findings: &[Finding], node: &str) -> Vec<Moment<'a>> {
    let mut moments = Vec::new();
    for finding in findings {
        if let Some(time_us) = finding.moment_us {
            moments.push(Moment::new(time_us, format!("{} {}", finding.check, finding.verdict), None));
        }
    }
    if moments.is_empty() {
        let end_us = if history.stopped_us > 0 { history.stopped_us } else { UNKNOWN_END_US as u64 };
        moments.push(Moment::new(end_us, "the end of the run".to_owned(), None));
    }

    let mut events: BTreeMap<&str, Vec<Moment<'a>>> = BTreeMap::new();
    for start in
        history.services.iter().flat_map(|services| &services.starts).filter(|start| start.node == node)
    {
        let text = format!("{} started", start.service);
        events.entry(&start.service).or_default().push(Moment::new(
            start.time_us,
            text,
            Some(&start.service),
        ));
    }
    for exit in exits::unexplained(history).filter(|exit| exit.node == node) {
        let text = format!("{} ended with {}", exit.service, exit.status);
        events.entry(&exit.service).or_default().push(Moment::new(exit.time_us, text, Some(&exit.service)));
    }
    for mut events in events.into_values() {
        events.sort_by_key(|event| event.time_us);
        if events.len() > 2 * EVENTS_AT_EACH_END {
            events.drain(EVENTS_AT_EACH_END..events.len() - EVENTS_AT_EACH_END);
        }
        moments.extend(events);
    }
    moments.sort_by_key(|moment| moment.time_us);
    moments
}

/// Returns the indexes of the lines to show for one moment.
fn window(lines: &[Line], moment: &Moment<'_>) -> Vec<usize> {
    let count = if moment.service.is_some() { LINES_AROUND_EVENT } else { LINES_AROUND_FINDING };
    let split = lines.partition_point(|line| line.time_us < moment.time_us);
    let before = (0..split).rev().filter(|index| moment.concerns(&lines[*index]));
    let after = (split..lines.len()).filter(|index| moment.concerns(&lines[*index]));

    let mut shown = Vec::new();
    for index in before.take(count) {
        let is_recent =
            moment.time_us == UNKNOWN_END_US || lines[index].time_us + WINDOW_US >= moment.time_us;
        if shown.len() >= MIN_LINES && !is_recent {
            break;
        }
        shown.push(index);
    }
    shown.extend(after.take(count));
    shown
}

fn rows(lines: &[Line], moments: &[Moment<'_>]) -> Vec<Row> {
    let shown: BTreeSet<usize> = moments.iter().flat_map(|moment| window(lines, moment)).collect();
    let mut moments = moments.iter().filter(|moment| moment.time_us < UNKNOWN_END_US).peekable();
    let mut rows = Vec::new();
    let mut expected = 0;
    for index in shown {
        if index > expected {
            rows.push(Row::Gap(index - expected));
        }
        while let Some(moment) = moments.next_if(|moment| moment.time_us <= lines[index].time_us) {
            rows.push(moment.mark());
        }
        rows.push(Row::Line(lines[index].clone()));
        expected = index + 1;
    }
    rows.extend(moments.map(Moment::mark));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checks::Verdict,
        logs::tests::{history, log},
    };

    #[test]
    fn the_lines_of_a_restart_are_shown_beside_those_of_a_later_finding() {
        let node = log(&[(2000, "service db started")]);
        let retries = (3000..60_000).step_by(100).map(|ms| (ms, "retrying"));
        let db = log(&[(2001, "the log ends at index 42")].into_iter().chain(retries).collect::<Vec<_>>());
        let logs = Logs::parse(
            &history(),
            [("nodes/a/services/node.log", &*node), ("nodes/a/services/db.log", &*db)],
        );
        let history = History { services: Some(logs.services(&history(), [])), ..history() };
        let finding = Finding { moment_us: Some(50_000_000), ..Finding::new("check", Verdict::Failed, "") };

        let rows = &logs.excerpts(&history, &[finding])["a"];
        let outline = rows.iter().filter_map(|row| match row {
            Row::Line(line) => Some(line.shown()).filter(|text| text != "retrying"),
            Row::Mark { text, .. } => Some(text.clone()),
            Row::Gap(_) => Some("...".to_owned()),
        });
        assert_eq!(
            Vec::from_iter(outline),
            ["...", "db started", "the log ends at index 42", "...", "check failed"]
        );
    }
}
