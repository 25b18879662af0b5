//! Reads the nodes' logs from a support bundle, with times on the clock of the history.

mod crashes;
mod excerpt;
mod services;

pub(crate) use excerpt::{Excerpts, Row};
#[cfg(test)]
pub(crate) use services::exit_with_output;

use crate::history::History;
use jiff::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use stead_core::text;
use stead_operations::support::Bundle;
use stead_spec::faults::kinds;
use stead_spec::{
    agent::exits::ExitLine,
    faults::{Fault, Process},
};

const MAX_LINE_BYTES: usize = 500;
/// A log with this many lines or bytes has reached the limit of a support bundle or of a power cut.
const FULL_LINES: usize = 20_000;
const FULL_BYTES_BEFORE_POWER_CUT: usize = 250 << 10;
const OMISSION: &str = "[earlier lines omitted]";
/// A jump of a node's clock within this distance of a fault's offset is taken to be that fault.
const CLOCK_JUMP_TOLERANCE_US: i64 = 500_000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Line {
    /// Negative before the start of the workload.
    pub time_us: i64,
    /// The service, pod or instance, named as in [`crate::history::Exit::service`].
    pub source: String,
    /// Orders the lines of one source that have the same time.
    sequence: usize,
    text: String,
    /// Set if `text` has a secret.
    redacted: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Logs {
    /// Sorted by time.
    nodes: BTreeMap<String, Vec<Line>>,
    /// The names of all files that were read.
    files: BTreeSet<String>,
    /// The node and the source of each log that lacks lines of the run, and the latest time at which a gap ends.
    truncated: BTreeMap<(String, String), i64>,
}

impl Line {
    /// Returns the text, shortened for a report.
    pub fn shown(&self) -> String {
        text::excerpt(self.redacted.as_ref().unwrap_or(&self.text), MAX_LINE_BYTES)
    }
}

impl Logs {
    /// Reads the logs as they were written, because a secret may equal a word that a check depends on. Only the lines that
    /// are shown are redacted.
    pub fn of_bundle(history: &History, bundle: &Bundle) -> Self {
        let mut logs = Self::parse(history, bundle.unredacted_files());
        let mut by_source: BTreeMap<(&str, String), Vec<&mut Line>> = BTreeMap::new();
        for (node, lines) in &mut logs.nodes {
            lines
                .iter_mut()
                .for_each(|line| by_source.entry((node, line.source.clone())).or_default().push(line));
        }
        // A key spans several lines.
        for lines in by_source.into_values() {
            let redacted = bundle.redact(&Vec::from_iter(lines.iter().map(|line| &*line.text)).join("\n"));
            for (line, text) in lines.into_iter().zip(redacted.split('\n')) {
                line.redacted = (text != line.text).then(|| text.to_owned());
            }
        }
        logs
    }

    /// `files` has the names and texts of a support bundle.
    pub fn parse<'a>(history: &History, files: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut logs = Self::default();
        for (name, text) in files {
            let Some((node, source)) = origin(name) else { continue };
            let lines = parse_file(history, node, &source, text);
            // A gap that ends before the run does no harm.
            if let Some(first) = lines.first()
                && first.time_us > 0
                && is_full(name, text, &lines)
            {
                let gap_end_us = logs.truncated.entry((node.to_owned(), source)).or_default();
                *gap_end_us = first.time_us.max(*gap_end_us);
            }
            logs.files.insert(name.to_owned());
            logs.nodes.entry(node.to_owned()).or_default().extend(lines);
        }
        // The copies from before power cuts repeat lines.
        for lines in logs.nodes.values_mut() {
            lines.sort_unstable();
            lines.dedup();
        }
        logs
    }
}

/// Returns whether a file has reached a size limit, and so may lack its start.
fn is_full(name: &str, text: &str, lines: &[Line]) -> bool {
    let is_from_power_cut = name.contains("/before-");
    text.starts_with(OMISSION)
        || lines.len() >= FULL_LINES
        || (is_from_power_cut && text.len() >= FULL_BYTES_BEFORE_POWER_CUT)
}

/// Returns the node, and the service or pod, whose log a file of a support bundle is.
fn origin(name: &str) -> Option<(&str, String)> {
    let parts: Vec<&str> = name.strip_suffix(".log")?.split('/').collect();
    match parts[..] {
        ["nodes", node, .., "pods", pod, _, _] => {
            // The directory is `NAMESPACE_NAME_UID`.
            let name = pod.rsplit_once('_').map_or(pod, |(name, _)| name);
            Some((node, Process::Pod(name.replacen('_', "/", 1)).to_string()))
        }
        ["nodes", node, .., file] => Some((node, file.to_owned())),
        _ => None,
    }
}

/// A line of a service starts with the time and the node's uptime, such as `2027-01-03T07:16:31.123Z +4567`, and one of a
/// pod with the time, the stream and a flag. Lines without a time are left out.
fn parse_file(history: &History, node: &str, source: &str, text: &str) -> Vec<Line> {
    let mut clock = Clock::of(history, node);
    let mut lines: Vec<Line> = Vec::new();
    for (stamp, rest) in text.lines().filter_map(|line| line.split_once(' ')) {
        let Ok(stamp) = stamp.parse::<Timestamp>() else { continue };
        let mut time_us = stamp.as_microsecond() - history.began.as_microsecond();
        let mut text = rest;
        if let Some((uptime, rest)) = rest.strip_prefix('+').and_then(|rest| rest.split_once(' '))
            && let Ok(uptime_ms) = uptime.parse::<u32>()
        {
            time_us = clock.correct(time_us, i64::from(uptime_ms) * 1000);
            text = rest;
        } else if let [_stream, _flag, rest] = rest.splitn(3, ' ').collect::<Vec<_>>()[..] {
            text = rest;
        }
        // A node copies the last output of a pod or an instance into its own log.
        let (source, text) = match ExitLine::parse(text).filter(|_| source == services::NODE_LOG) {
            Some(ExitLine::Printed { process, text }) => (process.to_string(), text),
            Some(ExitLine::Exited { .. }) | None => (source.to_owned(), text.to_owned()),
        };
        let sequence = match lines.last() {
            Some(last) if last.time_us == time_us => last.sequence + 1,
            _ => 0,
        };
        lines.push(Line { time_us, source, sequence, text, redacted: None });
    }
    lines
}

/// Undoes the faults of a node's clock, which would otherwise move lines out of the run.
struct Clock {
    offsets_us: Vec<i64>,
    /// When the node booted, according to the first line of this boot or the last one without a shift.
    boot_us: Option<i64>,
}

impl Clock {
    fn of(history: &History, name: &str) -> Self {
        let mut offsets_us = Vec::new();
        for part in history.faults.iter().flat_map(|fault| &fault.parts) {
            if let Fault::Clock(kinds::Clock { node, offset_us }) = part
                && node.as_str() == name
            {
                offsets_us.push(*offset_us);
            }
        }
        Self { offsets_us, boot_us: None }
    }

    fn correct(&mut self, time_us: i64, uptime_us: i64) -> i64 {
        // A fault shifts the clock but not the uptime, so the apparent time of the boot jumps by its offset.
        let boot_us = time_us - uptime_us;
        let jump_us = boot_us - self.boot_us.unwrap_or(boot_us);
        let mut distances_us = self.offsets_us.iter().map(|offset_us| jump_us.abs_diff(*offset_us));
        if distances_us.any(|distance_us| distance_us < CLOCK_JUMP_TOLERANCE_US as u64) {
            return time_us - jump_us;
        }
        self.boot_us = Some(boot_us);
        time_us
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::history::InjectedFault;

    pub fn history() -> History {
        History {
            began: "2030-01-01T00:00:00Z".parse().unwrap(),
            start_us: Some(0),
            ..History::new(1, Vec::new())
        }
    }

    /// Formats lines as a node does that booted one minute before the workload started.
    pub fn log(lines: &[(i64, &str)]) -> String {
        let line = |(ms, text): &(i64, &str)| {
            format!("{} +{} {text}\n", history().began + jiff::SignedDuration::from_millis(*ms), ms + 60_000)
        };
        lines.iter().map(line).collect()
    }

    fn read(history: &History, files: &[(&str, &str)]) -> Vec<String> {
        let logs = Logs::parse(history, files.iter().copied());
        let lines = logs.nodes.values().flatten();
        lines.map(|line| format!("{} {} {}", line.time_us / 1000, line.source, line.text)).collect()
    }

    #[test]
    fn lines_of_all_boots_are_merged_once_and_in_order() {
        let old = &(log(&[(1000, "z"), (1000, "a")]) + "no time\n");
        let files = [
            ("nodes/a/services/db.log", &*log(&[(3000, "new")])),
            ("nodes/a/before-power-cut/stead/db.log", old),
            ("nodes/a/before-fault-0/stead/db.log", old),
            ("nodes/a/pods/default_web_123/web/0.log", "2030-01-01T00:00:02.5Z stdout F pod\n"),
            ("host/kernel.log", old),
        ];
        assert_eq!(
            read(&history(), &files),
            ["1000 db z", "1000 db a", "2500 pod default/web pod", "3000 db new"]
        );
    }

    #[test]
    fn a_fault_of_the_clock_does_not_move_lines() {
        let parts =
            vec![Fault::Clock(kinds::Clock { node: "a".parse().unwrap(), offset_us: -3_600_000_000 })];
        let history =
            History { faults: vec![InjectedFault { parts, ..InjectedFault::default() }], ..history() };
        let text =
            log(&[(1000, "before")]) + "2029-12-31T23:00:02Z +62000 during\n" + &log(&[(3000, "after")]);
        let lines = read(&history, &[("nodes/a/services/db.log", &text)]);
        assert_eq!(lines, ["1000 db before", "2000 db during", "3000 db after"]);
    }
}
