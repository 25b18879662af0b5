//! `linearizable`: the operations of each key have one order that respects real time and explains every result.
//!
//! Certain violations are found first, in all keys. Only then do the registers take turns at the search.

mod problem;
mod search;
mod set;
mod visited;

use super::{
    Check, Subject, Topic, counted,
    data::{Key, Keys, Loss, Shape, elements},
    evidence::{Evidence, missing},
    finding::Judgement,
};
use crate::{
    file::Checks,
    history::{Action, History, Operation, Outcome},
};
use problem::Problem;
use search::{Budget, SearchResult};
use std::{cmp::Reverse, time::Instant};

/// The steps that each key gets in the first round, beside a few for each operation. Each later round has four times as
/// many, so the repeated work is at most a third.
const FIRST_STEPS: u64 = 200_000;
const FIRST_STEPS_PER_OPERATION: u64 = 8;

struct Linearizable;

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    checks.linearizable.then(|| Box::new(Linearizable) as _)
}

/// An operation whose result no order explains.
struct Violation<'k, 'a> {
    key: &'k Key<'a>,
    culprit: &'a Operation,
    /// A change that the culprit should have seen, if one alone proves the violation.
    missed: Option<&'a Operation>,
}

impl Check for Linearizable {
    fn name(&self) -> &'static str {
        "linearizable"
    }

    fn topic(&self) -> Topic {
        Topic::Data
    }

    fn is_irreversible(&self) -> bool {
        true
    }

    fn violation(&self, subject: &Subject<'_>) -> Option<Judgement> {
        let deadline = Instant::now() + subject.scenario.timeout();
        let history = subject.history;
        let keys = subject.keys();
        if let Some(failure) = keys.phantom(history) {
            return Some(failure);
        }
        if let Some(violation) = earliest(keys.judged.iter().filter_map(certain_violation)) {
            return Some(violation.explain(history));
        }
        let undecided = match search_registers(keys, deadline) {
            Ok(undecided) => undecided,
            Err(violation) => return Some(violation.explain(history)),
        };
        keys.objection().or((undecided > 0).then(|| {
            Judgement::inconclusive(format!(
                "{undecided} of {} keys need too much time or memory to check; use more keys and unique values",
                keys.judged.len()
            ))
        }))
    }

    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        let keys = subject.keys();
        if !keys.judged.iter().any(has_data) {
            return missing(
                "no key has both a successful write and a read without `may_lag` that found data",
                "read the keys that the workload writes",
            );
        }
        keys.require_evidence(subject)?;
        Ok(summarise(keys))
    }
}

fn earliest<'k, 'a>(violations: impl IntoIterator<Item = Violation<'k, 'a>>) -> Option<Violation<'k, 'a>> {
    violations.into_iter().min_by_key(|violation| violation.culprit.end_us)
}

fn certain_violation<'k, 'a>(key: &'k Key<'a>) -> Option<Violation<'k, 'a>> {
    let losses = key.losses();
    if let Some(Loss { change, read }) =
        losses.into_iter().min_by_key(|loss| (loss.read.end_us, Reverse(loss.change.end_us)))
    {
        return Some(Violation { key, culprit: read, missed: Some(change) });
    }
    match key.shape {
        Shape::Set => set::impossible_read(key).map(|culprit| Violation { key, culprit, missed: None }),
        Shape::Register => None,
    }
}

/// Returns the number of keys that remain undecided.
fn search_registers<'k, 'a>(keys: &'k Keys<'a>, deadline: Instant) -> Result<usize, Violation<'k, 'a>> {
    let mut waiting: Vec<&Key<'_>> = keys.judged.iter().filter(|key| key.shape == Shape::Register).collect();
    let mut too_large = 0;
    let mut factor: u64 = 1;
    while !waiting.is_empty() && Instant::now() < deadline {
        let mut violations = Vec::new();
        for key in std::mem::take(&mut waiting) {
            let first_steps = FIRST_STEPS + FIRST_STEPS_PER_OPERATION * key.operations.len() as u64;
            let budget = Budget { steps: first_steps.saturating_mul(factor), deadline };
            let problem = Problem::of(key);
            match search::search(&problem, budget) {
                SearchResult::Linearizable => {}
                SearchResult::Stuck(index) => {
                    violations.push(Violation {
                        key,
                        culprit: problem.required[index].operation,
                        missed: None,
                    });
                }
                SearchResult::OutOfBudget => waiting.push(key),
                SearchResult::OutOfMemory => too_large += 1,
            }
        }
        if let Some(violation) = earliest(violations) {
            return Err(violation);
        }
        factor = factor.saturating_mul(4);
    }
    Ok(waiting.len() + too_large)
}

/// Returns whether a key proves anything. Reads of an empty key are linearizable even in a system that stores nothing.
fn has_data(key: &Key<'_>) -> bool {
    let has_change = key.acknowledged().next().is_some();
    let mut current_reads = key.reads().filter(|read| !read.may_lag);
    has_change
        && current_reads.any(|read| match key.shape {
            Shape::Register => !read.value.is_null(),
            Shape::Set => !elements(read).is_empty(),
        })
}

fn summarise(keys: &Keys<'_>) -> String {
    let reads = keys.judged.iter().flat_map(Key::reads);
    let lagging = reads.clone().filter(|read| read.may_lag).count();
    let current = reads.clone().count() - lagging;
    let changes = keys.judged.iter().flat_map(Key::acknowledged).count();
    let mut summary = format!(
        "{} and {} of {} have a valid order",
        counted(current, "read"),
        counted(changes, "write"),
        counted(keys.judged.len(), "key")
    );
    if lagging > 0 {
        summary += &format!("; the order of {} with `may_lag` was not checked", counted(lagging, "read"));
    }
    summary
}

impl Violation<'_, '_> {
    /// Shows the culprit, the change that stored the value it saw, and the operations that ended last before it.
    fn explain(&self, history: &History) -> Judgement {
        let Self { key, culprit, missed } = *self;
        let moment_us = culprit.end_us.unwrap_or(culprit.start_us);
        let seen = match culprit.action() {
            Action::Cas { old, .. } => old,
            _ => &culprit.value,
        };
        let mut earlier = key.operations.clone();
        earlier.retain(|operation| operation.start_us <= moment_us);
        let source = earlier.iter().copied().rfind(|operation| operation.written() == Some(seen));
        earlier.retain(|operation| {
            let may_have_written = operation.outcome == Outcome::Info && !operation.is_read();
            operation.is_answered() || may_have_written
        });
        earlier.sort_by_key(|operation| Reverse(operation.end_us.unwrap_or(operation.start_us)));
        let latest_change = earlier.iter().copied().find(|operation| {
            operation.written().is_some()
                && operation.acknowledged_us().is_some_and(|end| end < culprit.start_us)
        });

        let time = history.seconds(moment_us);
        let mut summary = format!("no order of the operations explains this at {time:.1} s: {culprit}");
        if let Some(missed) = missed {
            summary += &format!("; it began after {} was acknowledged", missed.call());
        } else if culprit.is_refused_cas() {
            summary += "; a `cas` that fails without an `error` must have found another value";
        }
        let evidence = [missed, source, latest_change].into_iter().flatten().chain(earlier);
        Judgement::failed(summary, moment_us).blaming(culprit, evidence)
    }
}
