//! `restart_policy`: Docker would have restarted each service of a compose file after each of its crashes.
//!
//! The nodes restart them anyway, so that the other checks still judge the rest of the system.

use super::{Check, Subject, Topic, counted, evidence::Evidence, exits, finding::Judgement};
use crate::{file::Checks, history::History};
use stead_spec::faults::Fault;

pub(crate) const NAME: &str = "restart_policy";

struct RestartPolicy;

pub(super) fn configure(_: &Checks) -> Option<Box<dyn Check>> {
    Some(Box::new(RestartPolicy))
}

impl Check for RestartPolicy {
    fn name(&self) -> &'static str {
        NAME
    }

    fn topic(&self) -> Topic {
        Topic::Services
    }

    fn is_requested(&self) -> bool {
        false
    }

    fn applies_to(&self, history: &History) -> bool {
        !history.restart_limits.is_empty()
    }

    fn violation(&self, Subject { history, .. }: &Subject<'_>) -> Option<Judgement> {
        let mut failures = Vec::new();
        for (node, limit) in &history.restart_limits {
            let Some((time_us, what)) = crashes(history, node).into_iter().nth(*limit as usize) else {
                continue;
            };
            let cause = match limit {
                0 => "it has no `restart` policy".to_owned(),
                _ => format!("its `restart` policy allows only {}", counted(*limit as usize, "restart")),
            };
            let time = history.seconds(time_us);
            failures.push((
                time_us,
                format!("Docker would leave {node} down after {what} at {time:.1} s, because {cause}"),
            ));
        }
        failures.sort();
        let first_us = failures.first()?.0;
        let lines = Vec::from_iter(failures.into_iter().map(|(_, line)| line)).join("\n");
        Some(Judgement::failed(
            lines + "\nset `restart: unless-stopped`; for the other checks, Stead restarted it",
            first_us,
        ))
    }

    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        subject.services()?;
        Ok("no service crashed more often than its `restart` policy allows".to_owned())
    }
}

/// Returns the time and the kind of each crash of a node's service, in order.
fn crashes(history: &History, node: &str) -> Vec<(u64, String)> {
    let is_kill = |part: &Fault| {
        matches!(part, Fault::KillProcess { .. }) && part.node().is_some_and(|it| it.as_str() == node)
    };
    let kills = history.faults.iter().filter(|fault| fault.parts.iter().any(is_kill));
    let mut crashes = Vec::from_iter(kills.map(|fault| (fault.in_effect_us(), "the kill".to_owned())));
    crashes.extend(history.outages_of(node).map(|fault| (fault.in_effect_us(), "the power cut".to_owned())));
    let own = exits::unexplained(history)
        .filter(|exit| exit.node == node && !exit.service.starts_with("post-start."));
    crashes.extend(
        own.filter(|exit| exit.status != "exit 0").map(|exit| (exit.time_us, format!("its {}", exit.status))),
    );
    crashes.sort();
    crashes
}
