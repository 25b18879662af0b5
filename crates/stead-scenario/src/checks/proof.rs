//! Decides whether a run could prove anything, whatever its checks are.

use super::{Finding, Verdict, availability::STEADY_US};
use crate::{
    Scenario,
    history::{History, InjectedFault, Operation, Outcome},
};

/// Faults that take effect within this time of each other count as simultaneous.
const SIMULTANEOUS_US: u64 = 1_000_000;
/// At least one in this many faults must hit a working system.
const FAULTS_PER_HIT: usize = 5;

/// Returns the reasons why the run cannot pass.
pub(super) fn objections(scenario: &Scenario, history: &History) -> Vec<Finding> {
    let mut reasons = history.problems.clone();
    if history.full_host_disk_us.is_some() {
        reasons.push("the host's disk was full; free some space in the state directory".to_owned());
    }
    if history.start_us.is_some() {
        for node in &history.lost_disks {
            reasons.push(format!("a fault damaged a filesystem of {node}, which then booted without it"));
        }
        reasons.extend(silent_workloads(history));
        reasons.extend(unsuspended_workloads(scenario, history));
        reasons.extend(too_few_hits(history));
    } else if reasons.is_empty() {
        reasons.push("no operation succeeded".to_owned());
    }
    reasons.into_iter().map(|reason| Finding::new("run", Verdict::Inconclusive, reason)).collect()
}

fn silent_workloads(history: &History) -> Vec<String> {
    let since_us = history.healed_us.max(history.start_us.unwrap_or_default());
    let mut reasons = Vec::new();
    for (index, name) in history.workloads.iter().enumerate() {
        let mut later = history.operations_of(index).filter(|operation| operation.start_us >= since_us);
        if !later.any(|operation| operation.outcome == Outcome::Ok) {
            reasons.push(format!("{name} had no successful operation after the faults ended"));
        }
    }
    reasons
}

fn unsuspended_workloads(scenario: &Scenario, history: &History) -> Vec<String> {
    let programs = history.workloads.iter().enumerate().filter(|(index, _)| !scenario.is_probe(*index));
    programs
        .filter(|(index, _)| history.suspensions_of(*index) != history.idle)
        .map(|(_, name)| {
            format!(
                "`idle` did not suspend {name}; keep it in its process group, as `timeout --foreground` does"
            )
        })
        .collect()
}

fn too_few_hits(history: &History) -> Option<String> {
    let faults = history.faults.len();
    if faults == 0 && !history.missed.is_empty() && history.problems.is_empty() {
        return Some("none of the faults occurred".to_owned());
    }
    let hits = hits(history).into_iter().filter(|is_hit| *is_hit).count();
    if hits * FAULTS_PER_HIT >= faults {
        return None;
    }
    Some(format!(
        "only {hits} of {faults} faults hit a working system; leave it more time between the faults"
    ))
}

/// Returns for each fault whether the system was working when it began.
pub(crate) fn hits(history: &History) -> Vec<bool> {
    let answers = Times::of(history, Operation::answered_us);
    let errors = Times::of(history, Operation::error_us);
    history.faults.iter().map(|fault| is_hit(history, fault, &answers, &errors)).collect()
}

fn is_hit(history: &History, fault: &InjectedFault, answers: &Times, errors: &Times) -> bool {
    let Some(answer_us) = answers.last_until(fault.start_us) else { return false };

    // An old answer still counts if the client has only paused since, without an error or a hanging operation.
    let next = history.operations.started_since(answer_us + 1).next();
    let is_hanging = next.is_some_and(|next| next.start_us + STEADY_US < fault.start_us);
    let is_idle = errors.last_until(fault.start_us) < Some(answer_us) && !is_hanging;
    let is_current = answer_us + STEADY_US >= fault.start_us || is_idle;

    // An answer from before the previous fault says nothing about the system after it.
    let others = history.faults.iter().map(InjectedFault::in_effect_us);
    let previous_us = others.filter(|time| time + SIMULTANEOUS_US < fault.start_us).max();
    is_current && previous_us < Some(answer_us)
}

/// Times of operations, in ascending order.
struct Times(Vec<u64>);

impl Times {
    fn of(history: &History, time: fn(&Operation) -> Option<u64>) -> Self {
        let mut times: Vec<u64> = history.operations.iter().filter_map(time).collect();
        times.sort_unstable();
        Self(times)
    }

    fn last_until(&self, until_us: u64) -> Option<u64> {
        let count = self.0.partition_point(|time| *time <= until_us);
        self.0[..count].last().copied()
    }
}
