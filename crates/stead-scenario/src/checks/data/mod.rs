//! Sorts the operations on data by key, and finds the reads that are certainly wrong. This needs no search, and both
//! checks of data start with it.

mod register;
mod set;

pub(super) use set::{Disappearance, elements};

use super::{
    Subject, counted,
    evidence::{self, Missing, Survival},
    finding::Judgement,
};
use crate::history::{Action, History, Operation, Outcome, shown};
use foldhash::{HashMap, HashSet};
use ijson::IValue;
use std::cell::OnceCell;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// The key has one value, which starts as null.
    Register,
    /// The key has an `add`, and starts empty.
    Set,
}

/// A key that can be judged.
pub(super) struct Key<'a> {
    pub shape: Shape,
    /// Sorted by their start.
    pub operations: Vec<&'a Operation>,
    /// Stays empty for a register.
    review: OnceCell<set::Review<'a>>,
}

/// The keys of the workloads that a check judges.
#[derive(Default)]
pub(super) struct Keys<'a> {
    pub judged: Vec<Key<'a>>,
    /// The reason for each key that cannot be judged.
    unjudged: Vec<String>,
}

/// An acknowledged change that a later read did not see.
#[derive(Debug, Clone, Copy)]
pub(super) struct Loss<'a> {
    pub change: &'a Operation,
    pub read: &'a Operation,
}

/// A read with a value that no operation can have stored, or with an element more often than it was added.
#[derive(Debug, Clone, Copy)]
pub(super) struct Phantom<'a> {
    pub read: &'a Operation,
    pub value: &'a IValue,
}

impl<'a> Keys<'a> {
    pub fn of(Subject { scenario, history, workloads, .. }: &Subject<'a>) -> Self {
        let mut by_key: HashMap<&IValue, Vec<&Operation>> = HashMap::default();
        for operation in history.operations.iter().filter(|operation| !scenario.is_probe(operation.workload))
        {
            let is_unknown = operation.action() == Action::Other;
            if is_unknown && operation.outcome == Outcome::Fail {
                continue;
            }
            if !is_unknown || !operation.key.is_null() {
                by_key.entry(&operation.key).or_default().push(operation);
            } else if workloads.contains(&operation.workload) {
                // It may have changed any key.
                return Self { judged: Vec::new(), unjudged: vec![unknown(operation)] };
            }
        }
        let mut all: Vec<Vec<&Operation>> = by_key.into_values().collect();
        all.retain(|operations| operations.iter().any(|operation| workloads.contains(&operation.workload)));
        // A hash map has no fixed order, and the same history must always give the same report.
        all.sort_by_key(|operations| (operations[0].start_us, operations[0].process));
        let mut keys = Self::default();
        for operations in all {
            match shape_of(&operations) {
                Ok(shape) => keys.judged.push(Key { shape, operations, review: OnceCell::new() }),
                Err(reason) => keys.unjudged.push(reason),
            }
        }
        keys
    }

    /// Returns why the check cannot pass, if it has left out a key.
    pub fn objection(&self) -> Option<Judgement> {
        let (first, others) = self.unjudged.split_first()?;
        Some(Judgement::inconclusive(match others.len() {
            0 => first.clone(),
            more => format!("{first}; {} cannot be judged either", counted(more, "more key")),
        }))
    }

    /// Requires the evidence that both checks of keys need.
    pub fn require_evidence(&self, subject: &Subject<'_>) -> Result<(), Missing> {
        let survivals: Vec<Survival> = self.judged.iter().flat_map(Key::survivals).collect();
        evidence::require_data(subject, &survivals, "use `add`, or read each key before overwriting it")?;
        match self.judged.iter().find_map(|key| key.failed_final_read(subject.history)) {
            Some(read) => evidence::missing(
                format!(
                    "every read of {} at the end failed{}, so its value is not known",
                    shown(&read.key),
                    read.node.as_deref().map_or(String::new(), |node| format!(" on {}", shown(&node.into())))
                ),
                "retry them, or omit `node` if any node's answer is enough",
            ),
            None => Ok(()),
        }
    }

    /// Reports the earliest phantom.
    pub fn phantom(&self, history: &History) -> Option<Judgement> {
        let phantoms = self.judged.iter().filter_map(|key| Some((key, key.phantom()?)));
        let (key, Phantom { read, value }) = phantoms.min_by_key(|(_, phantom)| phantom.read.end_us)?;
        let mut attempts = key.operations.clone();
        attempts.retain(|operation| tries_to_store(operation, value));
        let moment_us = read.end_us.unwrap_or(read.start_us);
        let cause = phantom_cause(&attempts, moment_us);
        let summary =
            format!("a {} at {:.1} s found {}, {cause}", read.f, history.seconds(moment_us), shown(value));
        Some(Judgement::failed(summary, moment_us).blaming(read, attempts))
    }
}

/// Returns whether an operation is an attempt at a final read.
pub(super) fn is_final(history: &History, read: &Operation) -> bool {
    read.is_read() && !read.may_lag && read.start_us >= history.stopped_us
}

impl<'a> Key<'a> {
    /// Returns the successful reads, sorted by their start.
    pub fn reads(&self) -> impl DoubleEndedIterator<Item = &'a Operation> + Clone {
        let operations = self.operations.iter().copied();
        operations.filter(|operation| operation.is_read() && operation.outcome == Outcome::Ok)
    }

    /// Returns a read after the end of the run that has failed, and that no other read on its node makes up for.
    fn failed_final_read(&self, history: &History) -> Option<&'a Operation> {
        let is_final = |read: &&Operation| is_final(history, read);
        let answered: HashSet<&Option<String>> =
            self.reads().filter(is_final).map(|read| &read.node).collect();
        let is_answered =
            |read: &Operation| answered.contains(&read.node) || (read.node.is_none() && !answered.is_empty());
        let mut attempts = self.operations.iter().copied().filter(is_final);
        // A client that makes no final reads may be ended in the middle of an ordinary one.
        attempts.find(|read| read.end_us.is_some() && !history.is_refused(read) && !is_answered(read))
    }

    /// Returns the changes that have not failed, sorted by their start.
    pub fn changes(&self) -> impl DoubleEndedIterator<Item = &'a Operation> + Clone {
        self.operations.iter().copied().filter(|operation| operation.written().is_some())
    }

    pub fn acknowledged(&self) -> impl DoubleEndedIterator<Item = &'a Operation> + Clone {
        self.changes().filter(|change| change.outcome == Outcome::Ok)
    }

    /// Returns the successful reads and `cas` operations, sorted by their start. Both show the key's value.
    fn observations(&self) -> impl Iterator<Item = &'a Operation> {
        self.operations.iter().copied().filter(|operation| operation.observed().is_some())
    }

    /// Returns the acknowledged changes that a later operation did not see. The key must have no phantom.
    pub fn losses(&self) -> Vec<Loss<'a>> {
        match self.shape {
            Shape::Register => register::losses(self),
            Shape::Set => self.review().losses(self),
        }
    }

    /// Returns `None` for a register.
    pub fn disappearance(&self) -> Option<Disappearance<'a>> {
        (self.shape == Shape::Set).then(|| self.review().disappearance())?
    }

    fn phantom(&self) -> Option<Phantom<'a>> {
        match self.shape {
            Shape::Register => register::phantom(self),
            Shape::Set => self.review().phantom,
        }
    }

    /// Returns the longest survival that each read or successful `cas` shows.
    fn survivals(&self) -> Vec<Survival> {
        match self.shape {
            Shape::Register => register::survivals(self),
            Shape::Set => self.review().survivals.clone(),
        }
    }

    fn review(&self) -> &set::Review<'a> {
        self.review.get_or_init(|| set::Review::of(self))
    }

    /// Returns the changes that may have stored each value, sorted by their start.
    pub fn sources(&self) -> HashMap<&'a IValue, Vec<&'a Operation>> {
        let mut sources: HashMap<&IValue, Vec<&Operation>> = HashMap::default();
        for change in self.changes() {
            if let Some(value) = change.written() {
                // Most values are written once.
                sources.entry(value).or_insert_with(|| Vec::with_capacity(1)).push(change);
            }
        }
        sources
    }
}

/// The changes that may have stored one value, sorted by their start.
#[derive(Default)]
struct Sources(Vec<Source>);

struct Source {
    start_us: u64,
    /// The time by which this change and all earlier ones had taken effect, or `u64::MAX` if that is not known.
    stored_us: u64,
}

impl Sources {
    fn of(changes: &[&Operation]) -> Self {
        let step = |latest_us: &mut u64, change: &&Operation| {
            *latest_us = change.acknowledged_us().unwrap_or(u64::MAX).max(*latest_us);
            Some(Source { start_us: change.start_us, stored_us: *latest_us })
        };
        let mut sources = Vec::with_capacity(changes.len());
        sources.extend(changes.iter().scan(0, step));
        Self(sources)
    }

    /// Counts the changes that had started by the end of `read`.
    fn count_before(&self, read: &Operation) -> usize {
        self.0.partition_point(|source| Some(source.start_us) <= read.end_us)
    }

    /// Returns the time by which all the changes that can explain a read had taken effect.
    fn stored_us(&self, read: &Operation) -> Option<u64> {
        Some(self.0[..self.count_before(read)].last()?.stored_us)
    }
}

/// Unlike [`Operation::written`], this includes operations that have failed.
fn tries_to_store(operation: &Operation, value: &IValue) -> bool {
    match operation.action() {
        Action::Write(new) | Action::Add(new) | Action::Cas { new, .. } => new == value,
        Action::Read(_) | Action::MalformedCas | Action::Other => false,
    }
}

/// Explains why none of the `attempts` to store a value accounts for a read of it at `moment_us`.
fn phantom_cause(attempts: &[&Operation], moment_us: u64) -> &'static str {
    let earlier: Vec<_> = attempts.iter().filter(|attempt| attempt.start_us <= moment_us).collect();
    if attempts.is_empty() {
        "which nothing had written"
    } else if earlier.is_empty() {
        "before any write of it had started"
    } else if earlier.iter().all(|attempt| attempt.written().is_none()) {
        "whose write had failed"
    } else {
        "more often than it was added"
    }
}

fn unknown(operation: &Operation) -> String {
    format!("this check cannot judge `{}`; set it only in the workloads that it applies to", operation.f)
}

/// Returns the reason if the operations of one key cannot be judged.
fn shape_of(operations: &[&Operation]) -> Result<Shape, String> {
    let key = shown(&operations[0].key);
    // The lines of two workloads reach Stead with different delays, so their order is not known.
    if operations.iter().any(|operation| operation.workload != operations[0].workload) {
        return Err(format!("two workloads use the key {key}; use the threads of one program"));
    }
    let is_set = operations.iter().any(|operation| matches!(operation.action(), Action::Add(_)));
    for operation in operations {
        match operation.action() {
            Action::Other => return Err(unknown(operation)),
            Action::MalformedCas => {
                return Err(format!("the value of a `cas` must be [old, new]: {operation}"));
            }
            Action::Write(_) | Action::Cas { .. } if is_set => {
                return Err(format!("key {key} has both `add` and `{}`", operation.f));
            }
            Action::Read(value) if is_set && operation.outcome == Outcome::Ok => {
                if !value.is_array() && !value.is_null() {
                    return Err(format!("key {key} has `add`, so it must be read as a list: {operation}"));
                }
            }
            Action::Read(_) | Action::Write(_) | Action::Cas { .. } | Action::Add(_) => {}
        }
    }
    Ok(if is_set { Shape::Set } else { Shape::Register })
}
