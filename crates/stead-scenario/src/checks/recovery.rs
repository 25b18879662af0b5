//! `recovers_within`: soon after the faults, every kind of operation works again, and keeps working until the end.

use super::{
    Check, Subject, Topic,
    availability::{self, Recovery, STEADY_US},
    finding::{Judgement, MAX_EVIDENCE},
    seconds,
};
use crate::{
    file::Checks,
    history::{History, shown},
};
use std::collections::BTreeSet;
use stead_model::faults::Time;

struct RecoversWithin {
    limit: Time,
}

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    Some(Box::new(RecoversWithin { limit: checks.recovers_within? }))
}

impl Check for RecoversWithin {
    fn name(&self) -> &'static str {
        "recovers_within"
    }

    fn topic(&self) -> Topic {
        Topic::Availability
    }

    fn judge(&self, Subject { history, workloads, .. }: &Subject<'_>) -> Judgement {
        let observed_us = history.stopped_us.saturating_sub(history.healed_us);
        let mut slowest_us = None;
        let mut doubt = None;
        for &workload in workloads {
            let name = &history.workloads[workload];
            match availability::recovery(history, workload, history.stopped_us) {
                Recovery::After(time_us) if time_us <= self.limit.0 => {
                    slowest_us = slowest_us.max(Some(time_us));
                    doubt = doubt.or_else(|| availability::doubt(history, workload, history.stopped_us));
                }
                Recovery::After(time_us) => {
                    return self.failure(
                        history,
                        workload,
                        format!("{name} recovered after {}", seconds(time_us)),
                    );
                }
                Recovery::Pending(_) if observed_us < self.limit.0 + STEADY_US => {
                    let observed = seconds(observed_us);
                    doubt =
                        Some(format!("{name} was stopped {observed} after the faults, before it recovered"));
                }
                Recovery::Pending(operation) => {
                    let kind =
                        operation.map(|operation| format!("`{}` of ", operation.f)).unwrap_or_default();
                    let summary =
                        format!("{kind}{name} had not recovered {} after the faults", seconds(observed_us));
                    return self.failure(history, workload, summary).showing(operation);
                }
            }
        }
        match (doubt, slowest_us) {
            (Some(reason), _) => Judgement::inconclusive(reason),
            (None, None) => Judgement::inconclusive("the history has no workload"),
            (None, Some(time_us)) => Judgement::passed(format!(
                "recovered after {}, and worked until the end, {} after the faults{}",
                seconds(time_us),
                seconds(observed_us),
                unconfirmed_nodes(history, workloads)
            )),
        }
    }
}

/// A client may move on to another node, so a workload can recover although one of its nodes has not.
fn unconfirmed_nodes(history: &History, workloads: &[usize]) -> String {
    let nodes = workloads.iter().flat_map(|workload| availability::failing_nodes(history, *workload));
    let names: BTreeSet<String> = nodes.map(|node| shown(&node.into())).collect();
    if names.is_empty() {
        return String::new();
    }
    format!("; not seen to recover: {}", Vec::from_iter(names).join(", "))
}

impl RecoversWithin {
    fn failure(&self, history: &History, workload: usize, summary: String) -> Judgement {
        if let Some(objection) = availability::buffered_output(history, workload) {
            return objection;
        }
        let moment_us = history.stopped_us.min(history.healed_us + self.limit.0);
        let errors = availability::errors(history, workload, history.healed_us..history.stopped_us);
        Judgement::failed(format!("{summary}; the limit is {}", self.limit), moment_us)
            .showing(errors.rev().take(MAX_EVIDENCE / 2))
            .unless_disturbed(history)
            .unless_slow_to_start(history, history.healed_us..moment_us)
    }
}
