//! `restarts`: every service that ran before the faults runs again after them.

use super::{Check, Subject, Topic, finding::Judgement};
use crate::{file::Checks, history::Stuck};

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

    fn judge(&self, Subject { history, .. }: &Subject<'_>) -> Judgement {
        let Some(services) = &history.services else {
            return Judgement::inconclusive("the history has no record of the services");
        };
        if services.stuck.is_empty() {
            return Judgement::passed("no service failed to start again");
        }
        let lines: Vec<String> = services.stuck.iter().map(describe).collect();
        Judgement::failed(lines.join("\n"), history.healed_us)
            .unless_disturbed(history)
            .unless_slow_to_start(history, history.healed_us..history.stopped_us)
    }
}

fn describe(Stuck { node, service, reason }: &Stuck) -> String {
    match service {
        Some(service) => format!("{service} on {node} did not start again: {reason}"),
        None => format!("{node} booted, but did not become ready: {reason}"),
    }
}
