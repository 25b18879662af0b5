//! `restarts`: every service that ran before the faults runs again after them.

use super::{
    Check, Subject, Topic,
    evidence::Evidence,
    finding::{Judgement, QUOTE},
};
use crate::{
    file::Checks,
    history::{Exit, Stuck},
};

/// Services get at least this long, because a node waits up to 30 s before it restarts one.
pub(crate) const MIN_TIME_US: u64 = 40_000_000;

struct Restarts;

pub(super) fn configure(_: &Checks) -> Option<Box<dyn Check>> {
    Some(Box::new(Restarts))
}

impl Check for Restarts {
    fn name(&self) -> &'static str {
        "restarts"
    }

    fn topic(&self) -> Topic {
        Topic::Services
    }

    fn is_requested(&self) -> bool {
        false
    }

    fn violation(&self, Subject { history, .. }: &Subject<'_>) -> Option<Judgement> {
        let services = history.services.as_ref()?;
        let lines = Vec::from_iter(
            services.stuck.iter().map(|stuck| describe(stuck) + &last_output(stuck, &services.exits)),
        );
        if lines.is_empty() {
            return None;
        }
        let waited_us = history.stopped_us.saturating_sub(history.healed_us);
        let overloaded_us = history.overloaded_us(&(history.healed_us..history.stopped_us));
        let failure = Judgement::failed(lines.join("\n"), history.healed_us).unless_disturbed(history);
        Some(
            failure
                .unless_slow_to_start(history, overloaded_us > 0 && waited_us - overloaded_us < MIN_TIME_US),
        )
    }

    /// A node that does not answer before or after the faults is a problem of the run.
    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        subject.services()?;
        Ok(match subject.history.refusing.first() {
            Some(node) => {
                format!("no service failed to start again, except with the damaged files of {node}")
            }
            None => "no service failed to start again".to_owned(),
        })
    }
}

fn describe(Stuck { node, service, reason }: &Stuck) -> String {
    match service {
        Some(service) => format!("{service} on {node} did not start again: {reason}"),
        None => format!("{node} booted, but did not become ready: {reason}"),
    }
}

/// Quotes the exit that keeps a service down. An earlier one with the same status may have had a harmless reason.
fn last_output(stuck: &Stuck, exits: &[Exit]) -> String {
    let is_own = |exit: &&Exit| exit.node == stuck.node && Some(&exit.service) == stuck.service.as_ref();
    let last =
        exits.iter().filter(is_own).rfind(|exit| !exit.lines.is_empty()).filter(|_| stuck.has_exited());
    last.into_iter().flat_map(|exit| &exit.lines).map(|line| format!("\n{QUOTE}{line}")).collect()
}
