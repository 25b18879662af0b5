//! `fail_on_exit`: reports each exit of a service, pod or instance that no fault caused, and fails for crashes.

mod causes;
mod excuses;

pub(crate) use causes::unexplained;

use super::{
    Check, Subject, Topic, counted,
    evidence::{Evidence, missing},
    finding::{Judgement, QUOTE},
};
use crate::{
    file::{Checks, FailOnExit},
    history::{Exit, History},
};
use std::collections::BTreeMap;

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
        let is_crash = crash(history, exit).is_some();
        match self.fails_on {
            _ if is_crash && excuses::may_be_due_to_watch(history, exit) => false,
            None => is_crash && excuses::injected_error(history, exit).is_none(),
            Some(FailOnExit::Crash) => is_crash,
            Some(FailOnExit::Any) => true,
            Some(FailOnExit::Never) => false,
        }
    }

    fn summary(&self, history: &History) -> String {
        let exits: Vec<&Exit> = unexplained(history).collect();
        if exits.is_empty() {
            return "nothing exited by itself".to_owned();
        }
        let headline = format!("{} that no fault forced", counted(exits.len(), "exit"));
        headline + &describe(history, &exits, |exit| self.is_failure(history, exit))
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

    fn violation(&self, Subject { history, .. }: &Subject<'_>) -> Option<Judgement> {
        let first = unexplained(history).find(|exit| self.is_failure(history, exit))?;
        Some(Judgement::failed(self.summary(history), first.time_us))
    }

    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        let history = subject.history;
        let services = subject.services()?;
        if self.fails_on == Some(FailOnExit::Never) {
            return Ok(self.summary(history));
        }
        for exit @ Exit { service, node, .. } in unexplained(history) {
            if may_hide_crash(exit) {
                let observation =
                    format!("the log of {service} on {node} is too long to show whether it crashed");
                return missing(observation, "make it log less");
            }
            if exit.crash().is_some() && excuses::may_be_due_to_watch(history, exit) {
                let observation =
                    format!("{service} on {node} crashed on EINTR, which watching its calls can cause");
                return missing(observation, "run the test again, or give its signal handlers SA_RESTART");
            }
        }
        match services.unwatched.first() {
            Some(reason) => missing(
                format!("not all exits are known: {reason}"),
                "set `fail_on_exit: never` to accept that",
            ),
            None => Ok(self.summary(history)),
        }
    }
}

/// Returns the kind of crash, if the exit is one. That includes a SIGKILL of a service that no part of the test can have sent.
fn crash(history: &History, exit: &Exit) -> Option<&'static str> {
    // Stead does not know what a command does, or whether a fault that it missed took effect at the last moment.
    let mut commands = history.faults.iter().filter(|fault| fault.parts.is_empty());
    let has_other_killer = !history.missed.is_empty()
        || commands.any(|command| causes::is_during(command, exit, causes::CLOCK_TOLERANCE_US));
    // An engine ends its pods and instances with SIGKILL. Only their names have a space.
    let is_service = !exit.service.contains(' ');
    exit.crash().or((exit.is_killed() && is_service && !has_other_killer).then_some("a kill"))
}

/// Only the output distinguishes a panic or an exception from an ordinary error.
fn may_hide_crash(exit: &Exit) -> bool {
    exit.lacks_output && exit.signal().is_none() && exit.status != "exit 0"
}

/// Returns a line for each group of equal exits, followed by the output of the first one. Failures come first.
fn describe(history: &History, exits: &[&Exit], is_failure: impl Fn(&Exit) -> bool) -> String {
    let mut groups: BTreeMap<_, Vec<&Exit>> = BTreeMap::new();
    for exit in exits {
        let kind = (&exit.node, &exit.service, &exit.status, exit.crash(), is_failure(exit));
        groups.entry(kind).or_default().push(exit);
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
    let cause = match crash(history, first) {
        Some(kind) if !first.is_out_of_memory() => format!("{kind} ({status})"),
        _ => status.clone(),
    };
    let mut text = format!("\n{service} on {node} ended with {cause} at {:.1} s", history.seconds(*time_us));
    if let Some(error) = first.crash().and_then(|_| excuses::injected_error(history, first)) {
        text += &format!(", reporting {error}");
    }
    if group.len() > 1 {
        text += &format!(", and {}", counted(group.len() - 1, "more time"));
    }
    let message = panic.iter().flat_map(|message| message.lines());
    let outside_frames = message.filter(|line| !lines.iter().any(|frame| frame == line));
    for line in outside_frames.chain(lines.iter().map(String::as_str)) {
        text += &format!("\n{QUOTE}{line}");
    }
    text
}
