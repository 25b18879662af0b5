//! Finds the starts and exits of services, pods and instances in the nodes' logs, and the lines that match a scenario's patterns.

use super::{
    Line, Logs,
    crashes::{self, Ending},
};
use crate::history::{Exit, History, LogMatch, LogSearch, Services, Start};
use regex::Regex;
use std::collections::HashMap;
use stead_spec::{
    agent::exits::{ExitLine, RECORDING},
    faults::Process,
};

/// The log in which a node records its own events, such as `service db exited: signal 6`.
pub(super) const NODE_LOG: &str = "node";
/// The start of the lines that a node adds to a service's log.
const NODE_PREFIX: &str = "stead-node: ";
/// A node may copy a service's last output after it has recorded the exit.
const LATE_OUTPUT_US: i64 = 90_000;
/// A panic this long before an exit is taken to be its cause.
const PANIC_WINDOW_US: i64 = 5_000_000;
const LAST_LINES: usize = 5;
/// The message of an abort without a report has this many last lines, if they are at most this old.
const LAST_WORDS: usize = 2;
const LAST_WORDS_US: i64 = 1_000_000;
const MAX_SIGNAL: u8 = 64;
/// How far a node's clock may be ahead of the host's.
const CLOCK_TOLERANCE_US: i64 = 2_000_000;
/// So many exits of a service with one status keep their last lines, and so does the latest.
const DETAILED_EXITS: usize = 20;

impl Logs {
    /// `nodes` has all nodes of the cluster. The result lacks the services that are stuck, and the searches.
    pub fn services<'a>(&self, history: &History, nodes: impl IntoIterator<Item = &'a str>) -> Services {
        let mut services = Services::default();
        for (node, lines) in &self.nodes {
            add_events(&mut services, node, lines);
        }
        services.starts.sort_by_key(|start| start.time_us);
        services.exits.sort_by_key(|exit| exit.time_us);
        for exit in &mut services.exits {
            let begins_us = self.truncated.get(&(exit.node.clone(), exit.service.clone()));
            exit.lacks_output =
                begins_us.is_some_and(|begins_us| *begins_us + PANIC_WINDOW_US > exit.time_us as i64);
        }

        for node in nodes {
            if !self.files.contains(&format!("nodes/{node}/services/{NODE_LOG}.log")) {
                services.unwatched.push(format!("the logs of {node} could not be read"));
            } else if self.starts_late(node) {
                services.unwatched.push(format!("{node} lost its logs in a reboot"));
            }
        }
        for fault in &history.faults {
            for node in fault.parts.iter().filter(|part| part.is_outage()).filter_map(|part| part.node()) {
                let saved_log = format!("nodes/{node}/before-fault-{}/stead/{NODE_LOG}.log", fault.index);
                if !self.files.contains(&saved_log) {
                    services.unwatched.push(format!("{node} lost its logs in a power cut"));
                }
            }
        }
        for (node, source) in self.truncated.keys() {
            let list = if source == NODE_LOG { &mut services.unwatched } else { &mut services.partial_logs };
            list.push(format!("the log of {source} on {node} is too long"));
        }
        services
    }

    /// Returns whether a node's own log lacks the boot during which the workload started.
    fn starts_late(&self, node: &str) -> bool {
        let first = self.nodes.get(node).and_then(|lines| lines.iter().find(|line| line.source == NODE_LOG));
        first.is_some_and(|line| line.time_us > CLOCK_TOLERANCE_US)
    }

    /// Returns why the exits of pods or instances on a member of the engine are not known, although it has a log.
    pub fn lacks_container_exits(&self, node: &str) -> Option<String> {
        let mut node_log = self.nodes.get(node)?.iter().filter(|line| line.source == NODE_LOG).peekable();
        let has_log = node_log.peek().is_some();
        if !has_log || node_log.any(|line| line.text == RECORDING) {
            return None;
        }
        Some(format!("{node} does not record the exits of pods or instances; rebuild its image"))
    }

    pub fn search(&self, pattern: &Regex) -> LogSearch {
        let lines = self.nodes.iter().flat_map(|(node, lines)| lines.iter().map(move |line| (node, line)));
        let matches: Vec<_> =
            lines.filter(|(_, line)| line.time_us >= 0 && pattern.is_match(&line.text)).collect();
        let first = matches.iter().min_by_key(|(_, line)| line.time_us).map(|(node, line)| LogMatch {
            node: (*node).clone(),
            source: line.source.clone(),
            time_us: line.time_us as u64,
            line: line.shown(),
        });
        LogSearch { pattern: pattern.as_str().to_owned(), count: matches.len(), first }
    }
}

fn add_events(services: &mut Services, node: &str, lines: &[Line]) {
    // The earliest time of each program's current output.
    let mut since_us: HashMap<String, i64> = HashMap::new();
    let mut counts: HashMap<(String, String), usize> = HashMap::new();
    let mut latest: HashMap<(String, String), usize> = HashMap::new();
    for line in lines.iter().filter(|line| line.source == NODE_LOG) {
        let Some(Event { name, time_us, status, may_panic }) = Event::parse(line) else { continue };
        // A line with the same time as an exit belongs to the program that has exited.
        let next_since_us = if status.is_some() { time_us + 1 } else { time_us };
        let began_us = since_us.insert(name.clone(), next_since_us);
        // An event from before the workload's start has a negative time, and is not part of the run.
        let Ok(run_time_us) = u64::try_from(time_us) else { continue };
        let Some(status) = status else {
            services.starts.push(Start { node: node.to_owned(), service: name, time_us: run_time_us });
            continue;
        };
        let since_us = began_us.unwrap_or(i64::MIN);
        let output = output_of(lines, &name, since_us, time_us + LATE_OUTPUT_US);
        let count = counts.entry((name.clone(), status.clone())).or_default();
        *count += 1;
        let mut exit = Exit {
            node: node.to_owned(),
            service: name.clone(),
            time_us: run_time_us,
            status,
            panic: None,
            lines: Vec::new(),
            lacks_output: false,
        };
        let mut recent: Vec<&Line> = output
            .clone()
            .take_while(|line| may_panic && line.time_us + PANIC_WINDOW_US >= time_us)
            .collect();
        recent.reverse();
        add_report(&mut exit, &recent);
        if exit.lines.is_empty() {
            exit.lines = output.take(LAST_LINES).map(Line::shown).collect();
            exit.lines.reverse();
        }
        if *count > DETAILED_EXITS
            && exit.crash().is_none()
            && let Some(previous) = latest.insert((name.clone(), exit.status.clone()), services.exits.len())
        {
            services.exits[previous].lines.clear();
        }
        services.exits.push(exit);
    }
}

/// Gives an exit the report of a crash in its last output, if there is one.
fn add_report(exit: &mut Exit, output: &[&Line]) {
    let ending = match exit.signal() {
        Some(_) if exit.crash().is_some() && !exit.is_killed() => Ending::Abort,
        // The exit codes above the signals, such as 255, are ordinary errors.
        Some(..=MAX_SIGNAL) => Ending::Orderly,
        _ if exit.status == "exit 0" => Ending::Orderly,
        _ => Ending::Error,
    };
    let texts: Vec<&str> = output.iter().map(|line| line.text.as_str()).collect();
    let Some(report) = crashes::find(&texts, ending) else {
        let is_fresh = |line: &&&Line| line.time_us + LAST_WORDS_US >= exit.time_us as i64;
        let last_words = output[output.len().saturating_sub(LAST_WORDS)..].iter().filter(is_fresh);
        let message = Vec::from_iter(last_words.map(|line| line.shown())).join("\n");
        exit.panic = (ending == Ending::Abort && !message.is_empty()).then_some(message);
        return;
    };
    let message: Vec<String> = report.message.iter().map(|index| output[*index].shown()).collect();
    exit.panic = Some(message.join("\n"));
    exit.lines = output[report.frames].iter().map(|line| line.shown()).collect();
}

/// Returns the exit that a node reports for a service with this output.
#[cfg(test)]
pub(crate) fn exit_with_output(status: &str, output: &str) -> Exit {
    use super::tests::{history, log};
    let node = log(&[(1000, &format!("service db exited: {status}"))]);
    let db = log(&Vec::from_iter(output.lines().map(|line| (900, line))));
    let files = [("nodes/node1/services/node.log", &*node), ("nodes/node1/services/db.log", &*db)];
    Logs::parse(&history(), files).services(&history(), []).exits.remove(0)
}

/// A start or an exit in a node's own log.
struct Event {
    name: String,
    time_us: i64,
    /// `None` for a start.
    status: Option<String>,
    /// Whether a panic in the last lines can have caused the exit.
    may_panic: bool,
}

impl Event {
    fn parse(line: &Line) -> Option<Self> {
        if let Some(ExitLine::Exited { process, ago_ms, status }) = ExitLine::parse(&line.text) {
            // The lines of an instance's console have no times, and may be from any of its processes.
            let has_failed = status.starts_with("exit ") && status != "exit 0";
            return Some(Self {
                name: process.to_string(),
                time_us: line.time_us - i64::from(ago_ms) * 1000,
                may_panic: has_failed || !matches!(process, Process::Instance(_)),
                status: Some(status),
            });
        }
        let (name, event) = line.text.strip_prefix("service ")?.split_once(' ')?;
        let status = if event == "started" { None } else { Some(event.strip_prefix("exited: ")?.to_owned()) };
        Some(Self { name: name.to_owned(), time_us: line.time_us, status, may_panic: true })
    }
}

/// Returns a service's own lines between two times, the latest first.
fn output_of<'a>(
    lines: &'a [Line],
    service: &'a str,
    since_us: i64,
    until_us: i64,
) -> impl Iterator<Item = &'a Line> + Clone {
    let earlier = lines[..lines.partition_point(|line| line.time_us <= until_us)].iter().rev();
    let within = earlier.take_while(move |line| line.time_us >= since_us);
    within.filter(move |line| line.source == service && !line.text.starts_with(NODE_PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::tests::{history, log};

    #[test]
    fn exits_of_the_run_have_the_last_lines_of_their_own_start() {
        let node = log(&[
            (-900, "service db started"),
            (-800, "service db exited: exit 1"),
            (-700, "service db started"),
            (1000, "service db exited: exit 2"),
            (1100, "service db started"),
            (1200, "service db exited: signal 9"),
        ]);
        let db = log(&[
            (-850, "corrupt"),
            (900, "panic: oops"),
            (1001, "goroutine 1"),
            (1002, "stead-node: exit 2"),
        ]);
        let files = [("nodes/a/services/node.log", &*node), ("nodes/a/services/db.log", &*db)];
        let patterns = ["corrupt", "o+ps"].map(|pattern| Regex::new(pattern).unwrap());
        let logs = Logs::parse(&history(), files);
        let found = logs.services(&history(), ["a", "b"]);

        let [first, second] = &found.exits[..] else { panic!("{found:?}") };
        assert_eq!((first.status.as_str(), first.panic.as_deref()), ("exit 2", Some("panic: oops")));
        assert_eq!(first.lines, ["panic: oops", "goroutine 1"]);
        assert_eq!((second.signal(), &second.panic, second.lines.len()), (Some(9), &None, 0));
        assert_eq!(found.starts.len(), 1);
        let [before, during] = patterns.map(|pattern| logs.search(&pattern));
        assert_eq!((before.count, during.count, during.first.unwrap().line.as_str()), (0, 1, "panic: oops"));
        assert_eq!(found.unwatched, ["the logs of b could not be read"]);
    }

    #[test]
    fn exits_of_pods_and_instances_have_their_last_lines() {
        let node = log(&[
            (-5000, RECORDING),
            (2000, "instance web printed: panic: a child, long ago"),
            (2000, "instance web exited 0 ms ago: a shutdown"),
            (3900, "pod default/db exited 800 ms ago: exit 2"),
            (4000, "instance web printed: bye"),
            (4000, "instance web exited 0 ms ago: signal 11"),
        ]);
        let pod = "2030-01-01T00:00:03Z stderr F panic: oops\n2030-01-01T00:00:03.8Z stdout F again\n";
        let old_image = log(&[(0, "network up")]);
        let files = [
            ("nodes/a/services/node.log", &*node),
            ("nodes/a/pods/default_db_123/db/0.log", pod),
            ("nodes/b/services/node.log", &*old_image),
        ];
        let logs = Logs::parse(&history(), files);
        let describe = |exit: &Exit| {
            format!(
                "{} {} {} {:?} {:?}",
                exit.time_us / 1000,
                exit.service,
                exit.status,
                exit.panic,
                exit.lines
            )
        };
        assert_eq!(
            Vec::from_iter(logs.services(&history(), []).exits.iter().map(describe)),
            [
                r#"2000 instance web a shutdown None ["panic: a child, long ago"]"#,
                r#"3100 pod default/db exit 2 Some("panic: oops") ["panic: oops"]"#,
                r#"4000 instance web signal 11 None ["bye"]"#
            ]
        );
        assert!(logs.lacks_container_exits("a").is_none() && logs.lacks_container_exits("b").is_some());
    }

    #[test]
    fn a_log_that_has_lost_lines_of_the_run_is_reported() {
        let partial = |first_ms| {
            let text = format!("[earlier lines omitted]\n{}", log(&[(first_ms, "line")]));
            Logs::parse(&history(), [("nodes/a/services/db.log", &*text)])
                .services(&history(), [])
                .partial_logs
        };
        assert_eq!([partial(-1).len(), partial(1).len()], [0, 1]);

        let node = log(&[(3000, "service db exited: exit 2"), (9000, "service db exited: exit 2")]);
        let db = format!("[earlier lines omitted]\n{}", log(&[(2900, "goroutine 900")]));
        let files = [("nodes/a/services/node.log", &*node), ("nodes/a/services/db.log", &*db)];
        let exits = Logs::parse(&history(), files).services(&history(), []).exits;
        assert_eq!([exits[0].lacks_output, exits[1].lacks_output], [true, false]);
    }
}
