//! `fail_on_exit`: reports each exit of a service, pod or instance that no fault caused, and fails for crashes.

use super::{
    Check, Subject, Topic, counted,
    finding::{Judgement, QUOTE},
};
use crate::{
    file::{Checks, FailOnExit},
    history::{Exit, History, InjectedFault},
};
use std::collections::BTreeMap;
use stead_model::faults::{Fault, Reaction};

const SIGABRT: u8 = 6;
const SIGBUS: u8 = 7;
const SIGKILL: u8 = 9;
/// The signals that a program gets for its own faults, by their numbers on Linux.
const CRASH_SIGNALS: [(u8, &str); 7] = [
    (4, "an illegal instruction"),
    (5, "a trap"),
    (6, "an abort"),
    (7, "a bus error"),
    (8, "an arithmetic error"),
    (11, "a segmentation fault"),
    (31, "a bad system call"),
];
/// How far a node's clock may be from the host's, and how late it may notice an exit.
const CLOCK_TOLERANCE_US: u64 = 1_000_000;
/// The logs' times are rounded down to milliseconds.
const RESTART_TOLERANCE_US: u64 = 10_000;
/// How long after the end of a fault a program may still find its error.
const LATE_ERROR_US: u64 = 5_000_000;
/// The summary lists this many groups of equal exits.
const MAX_GROUPS: usize = 10;

struct Exits {
    fails_on: Option<FailOnExit>,
}

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    Some(Box::new(Exits { fails_on: checks.fail_on_exit }))
}

impl Exits {
    fn is_failure(&self, history: &History, exit: &Exit) -> bool {
        match self.fails_on {
            None => crash(exit).is_some() && !gives_up_after_error(history, exit),
            Some(FailOnExit::Crash) => crash(exit).is_some(),
            Some(FailOnExit::Any) => true,
            Some(FailOnExit::Never) => false,
        }
    }
}

impl Check for Exits {
    fn name(&self) -> &'static str {
        "fail_on_exit"
    }

    fn topic(&self) -> Topic {
        Topic::Services
    }

    fn is_requested(&self) -> bool {
        self.fails_on.is_some()
    }

    fn judge(&self, Subject { history, .. }: &Subject<'_>) -> Judgement {
        let Some(services) = &history.services else {
            return Judgement::inconclusive("the history has no record of the services");
        };
        let exits: Vec<&Exit> = unexplained(history).collect();
        let headline = format!("{} that no fault caused", counted(exits.len(), "exit"));
        let summary = headline + &describe(history, &exits, |exit| self.is_failure(history, exit));
        if let Some(first) = exits.iter().find(|exit| self.is_failure(history, exit)) {
            return Judgement::failed(summary, first.time_us);
        }
        if let Some(Exit { service, node, .. }) = exits.iter().find(|exit| may_hide_panic(exit))
            && self.fails_on != Some(FailOnExit::Never)
        {
            let doubt = format!("the log of {service} on {node} is too long to show whether it panicked");
            return Judgement::inconclusive(format!("{doubt}\n{summary}"));
        }
        let summary = if exits.is_empty() { "nothing exited by itself".to_owned() } else { summary };
        match (services.unwatched.first(), self.fails_on) {
            (None, _) => Judgement::passed(summary),
            (Some(reason), None | Some(FailOnExit::Never)) => {
                Judgement::passed(format!("{summary}\nnot all exits are known: {reason}"))
            }
            (Some(reason), Some(FailOnExit::Crash | FailOnExit::Any)) => {
                Judgement::inconclusive(format!("not all exits are known: {reason}"))
            }
        }
    }
}

/// Returns the exits that no fault caused, sorted by time.
pub(crate) fn unexplained(history: &History) -> impl Iterator<Item = &Exit> {
    let exits = history.services.as_ref().map_or(&[][..], |services| &services.exits);
    exits.iter().filter(|exit| !history.faults.iter().any(|fault| causes(fault, exit, exits)))
}

/// Returns whether a program has aborted or panicked after a fault gave it an I/O error or a damaged file. Many do that on
/// purpose.
fn gives_up_after_error(history: &History, exit: &Exit) -> bool {
    // A failing disk turns an access to a mapped file into a bus error.
    let is_deliberate = exit.panic.is_some() || matches!(exit.signal(), Some(SIGABRT | SIGBUS));
    let recent = history.faults.iter().filter(|fault| is_during(fault, exit, LATE_ERROR_US));
    let has_error = recent.flat_map(|fault| &fault.parts).any(|part| fails_io(part, &exit.node));
    let is_damaged =
        history.damaged_us(&exit.node).is_some_and(|time| time <= exit.time_us + CLOCK_TOLERANCE_US);
    is_deliberate && (has_error || is_damaged)
}

/// A panic ends with an exit code other than 0, and only the output distinguishes it from an ordinary error.
fn may_hide_panic(exit: &Exit) -> bool {
    exit.lacks_output && exit.signal().is_none() && exit.status != "exit 0"
}

fn fails_io(part: &Fault, node: &str) -> bool {
    let is_error = match part {
        Fault::Triggered { reaction, .. } => matches!(reaction, Reaction::Fail(_) | Reaction::FailWrite),
        _ => matches!(part, Fault::FullDisk { .. } | Fault::FailingDisk { .. }),
    };
    is_error && part.node().is_some_and(|faulty| faulty.as_str() == node)
}

/// Returns whether an exit happened during a fault, or at most `grace_us` after its end.
fn is_during(fault: &InjectedFault, exit: &Exit, grace_us: u64) -> bool {
    fault.start_us <= exit.time_us + CLOCK_TOLERANCE_US && exit.time_us <= fault.end_us + grace_us
}

/// `all` has the exits of the run, sorted by time.
fn causes(fault: &InjectedFault, exit: &Exit, all: &[Exit]) -> bool {
    let mut on_node =
        fault.parts.iter().filter(|part| part.node().is_none_or(|node| node.as_str() == exit.node));
    on_node.any(|part| match part {
        Fault::KillProcess { process, .. } => {
            exit.is_of(process)
                && exit.signal() == Some(SIGKILL)
                && is_during(fault, exit, CLOCK_TOLERANCE_US)
        }
        Fault::RestartProcess { process, .. } => {
            // A graceful stop can take longer than its fault, and ends with the service's first exit.
            let mut since = all.iter().filter(|other| other.node == exit.node && other.is_of(process));
            let first = since.find(|other| fault.start_us <= other.time_us + RESTART_TOLERANCE_US);
            first == Some(exit) && crash(exit).is_none()
        }
        // A node can lose its disks a moment before its processes end.
        _ if part.is_outage() => (fault.start_us..=fault.in_effect_us()).contains(&exit.time_us),
        _ => false,
    })
}

/// Returns the kind of crash, if the exit is one.
pub(crate) fn crash(exit: &Exit) -> Option<&'static str> {
    let by_signal = CRASH_SIGNALS.iter().find(|(signal, _)| exit.signal() == Some(*signal));
    match by_signal {
        Some((_, name)) => Some(name),
        None if exit.panic.is_some() => Some("a panic"),
        None => None,
    }
}

/// Returns a line for each group of equal exits, followed by the last log lines of the first one. Failures come first.
fn describe(history: &History, exits: &[&Exit], is_failure: impl Fn(&Exit) -> bool) -> String {
    let mut groups: BTreeMap<_, Vec<&Exit>> = BTreeMap::new();
    for exit in exits {
        groups.entry((&exit.node, &exit.service, &exit.status, crash(exit))).or_default().push(exit);
    }
    let mut groups: Vec<Vec<&Exit>> = groups.into_values().collect();
    groups.sort_by_key(|group| (!is_failure(group[0]), group[0].time_us));
    let mut text = String::new();
    for group in groups.iter().take(MAX_GROUPS) {
        text += &describe_group(history, group);
    }
    if groups.len() > MAX_GROUPS {
        text += "\nthe history has the other exits";
    }
    text
}

fn describe_group(history: &History, group: &[&Exit]) -> String {
    let first = group[0];
    let Exit { node, service, time_us, status, panic, lines, .. } = first;
    let cause = match crash(first) {
        Some(kind) => format!("{kind} ({status})"),
        None => status.clone(),
    };
    let mut text = format!("\n{service} on {node} ended with {cause} at {:.1} s", history.seconds(*time_us));
    if crash(first).is_some() && gives_up_after_error(history, first) {
        text += ", after a fault of its storage";
    }
    if group.len() > 1 {
        text += &format!(", and {}", counted(group.len() - 1, "more time"));
    }
    // A stack trace can push the panic's message out of the last lines.
    if let Some(panic) = panic
        && !lines.contains(panic)
    {
        text += &format!("\n{QUOTE}{panic}");
    }
    for line in lines {
        text += &format!("\n{QUOTE}{line}");
    }
    text
}
