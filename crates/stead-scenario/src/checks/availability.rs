//! Measures outages and the time to recover. The checks, the report and the run itself use these measures.

use super::{
    evidence::{Missing, missing, silent_node},
    finding::Judgement,
};
use crate::history::{History, Operation, Outcome, covered_us};
use std::{collections::BTreeMap, ops::Range};

/// How long a workload must succeed without an error to count as recovered.
pub const STEADY_US: u64 = 3_000_000;
/// Lines that arrive within this time of each other belong to one block.
const BLOCK_GAP_US: u64 = 50_000;
/// A block of buffered output has at least this many lines, and follows a pause this many times its own duration.
const BLOCK_LINES: usize = 40;
const BLOCK_PAUSE_FACTOR: u64 = 5;
/// If even nine in ten transactions abort, this many in a row do so in only one of 200 runs.
const MAX_FINAL_ABORTS: usize = 50;

/// The state of a workload at the end of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery<'a> {
    /// It has worked since this many microseconds after the end of the schedule.
    After(u64),
    /// It has not worked for [`STEADY_US`]. If one kind of operation is the reason, this is its last bad operation.
    Pending(Option<&'a Operation>),
}

impl Recovery<'_> {
    pub fn time_us(self) -> Option<u64> {
        match self {
            Self::After(time_us) => Some(time_us),
            Self::Pending(_) => None,
        }
    }
}

/// A time without an answer.
pub struct Outage {
    pub times: Range<u64>,
    /// Without the time in which the workload was suspended.
    pub length_us: u64,
    /// Also without the time in which the host was overloaded.
    pub unexplained_us: u64,
}

/// Returns the times between the answers of a workload, from the start of the schedule to the workload's stop.
pub fn outages(history: &History, workload: usize) -> Vec<Outage> {
    let start_us = history.start_us.unwrap_or_default();
    let answers = history.operations_of(workload).filter_map(Operation::answered_us);
    let mut times: Vec<u64> = answers.filter(|time| (start_us..history.stopped_us).contains(time)).collect();
    times.extend([start_us, history.stopped_us.max(start_us)]);
    times.sort_unstable();
    let suspensions = history.suspensions_of(workload);
    let outage = |times: Range<u64>| {
        let total_us = times.end - times.start;
        Outage {
            length_us: total_us - covered_us(&suspensions, &times),
            unexplained_us: total_us - covered_us(history.overloads.iter().chain(&suspensions), &times),
            times,
        }
    };
    times.windows(2).map(|pair| outage(pair[0]..pair[1])).collect()
}

/// Fails for a kind of operation that only aborts in the end. An abort is an answer, but a system that commits nothing does not work.
pub(super) fn require_commits(history: &History, workload: usize) -> Result<(), Missing> {
    for (kind, operations) in kinds(history, workload, history.stopped_us) {
        let since_success = operations.iter().rev().take_while(|operation| operation.outcome != Outcome::Ok);
        let aborts = since_success.filter(|operation| operation.is_aborted()).count();
        if aborts >= MAX_FINAL_ABORTS {
            return missing(
                format!(
                    "the last {aborts} answers to `{kind}` of {} were aborts",
                    history.workloads[workload]
                ),
                "make the operations conflict less; if they still abort, the system may be stuck",
            );
        }
    }
    Ok(())
}

/// Groups the operations of a workload that started before `until_us` by their `f`.
pub fn kinds(history: &History, workload: usize, until_us: u64) -> BTreeMap<&str, Vec<&Operation>> {
    let mut kinds: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in
        history.served_operations_of(workload).take_while(|operation| operation.start_us < until_us)
    {
        kinds.entry(&operation.f).or_default().push(operation);
    }
    kinds
}

/// The operations of one workload with one `f`, as they were at `until_us`.
struct Kind<'a> {
    operations: Vec<&'a Operation>,
    until_us: u64,
    /// An operation that takes longer than this is hanging.
    timeout_us: u64,
}

/// An operation that ended with an error, or is hanging.
struct Setback<'a> {
    time_us: u64,
    operation: &'a Operation,
}

/// Returns the longest latency of the operations that were answered before `before_us`.
fn longest_latency_us(operations: &[&Operation], before_us: u64) -> u64 {
    let mut longest_us = 0;
    for operation in operations {
        if let Some(answer_us) = operation.answered_us()
            && answer_us < before_us
        {
            longest_us = longest_us.max(answer_us - operation.start_us);
        }
    }
    longest_us
}

impl<'a> Kind<'a> {
    fn all(history: &'a History, workload: usize, until_us: u64) -> impl Iterator<Item = Self> {
        let starts_us = history.faults.iter().map(|fault| fault.start_us);
        let faults_us = starts_us.chain(history.idle.iter().map(|idle| idle.start)).fold(until_us, u64::min);
        kinds(history, workload, until_us).into_values().map(move |operations| {
            // A kind that is slow even without faults gets more time.
            let usual_us = longest_latency_us(&operations, faults_us);
            Self { operations, until_us, timeout_us: STEADY_US.max(2 * usual_us) }
        })
    }

    fn answers(&self) -> impl Iterator<Item = u64> {
        self.operations
            .iter()
            .filter_map(|operation| operation.answered_us())
            .filter(|time| *time < self.until_us)
    }

    /// Returns the latest setback. A hanging operation is one at `until_us`.
    fn last_setback(&self) -> Option<Setback<'a>> {
        let setbacks = self.operations.iter().filter_map(|operation| self.setback(operation));
        setbacks.max_by_key(|setback| setback.time_us)
    }

    fn setback(&self, operation: &'a Operation) -> Option<Setback<'a>> {
        let has_ended = operation.end_us.is_some_and(|end_us| end_us < self.until_us);
        if has_ended {
            return Some(Setback { time_us: operation.error_us()?, operation });
        }
        let is_hanging = operation.start_us + self.timeout_us < self.until_us;
        is_hanging.then_some(Setback { time_us: self.until_us, operation })
    }

    /// Returns why the history cannot show whether this kind has recovered.
    fn doubt(&self, healed_us: u64) -> Option<&'static str> {
        let setback_us = self.last_setback()?.time_us;
        match self.answers().max() {
            None => Some("never succeeded"),
            Some(answer_us) if answer_us <= setback_us && setback_us < healed_us => {
                Some("failed, and was not tried again after the faults")
            }
            Some(_) => None,
        }
    }

    /// Returns the time of the last answer that was slow, or that a fault may have delayed.
    fn last_late_answer_us(&self, healed_us: u64) -> Option<u64> {
        let mut last_us = None;
        for operation in &self.operations {
            let Some(answer_us) = operation.answered_us() else { continue };
            let is_slow = answer_us - operation.start_us > self.timeout_us;
            if answer_us < self.until_us && (is_slow || operation.start_us < healed_us) {
                last_us = last_us.max(Some(answer_us));
            }
        }
        last_us
    }
}

/// Judges a workload as if it had been stopped at `until_us`. Leaves out the kinds that [`require_retries`] objects to.
pub fn recovery(history: &History, workload: usize, until_us: u64) -> Recovery<'_> {
    let healed_us = history.healed_us;
    let answers =
        history.operations_of(workload).filter_map(Operation::answered_us).filter(|time| *time < until_us);
    let Some(mut since_us) = answers.clone().filter(|time| *time >= healed_us).min() else {
        return Recovery::Pending(None);
    };
    for kind in Kind::all(history, workload, until_us).filter(|kind| kind.doubt(healed_us).is_none()) {
        if let Some(setback) = kind.last_setback() {
            let Some(next_us) = kind.answers().filter(|time| *time > setback.time_us).min() else {
                return Recovery::Pending(Some(setback.operation));
            };
            since_us = since_us.max(next_us);
        }
        since_us = since_us.max(kind.last_late_answer_us(healed_us).unwrap_or(0));
    }
    let is_steady = answers.max().is_some_and(|last_us| last_us >= since_us + STEADY_US);
    if is_steady { Recovery::After(since_us - healed_us) } else { Recovery::Pending(None) }
}

/// Fails for a kind of operation, or a node, whose recovery the history neither shows nor refutes.
pub fn require_retries(history: &History, workload: usize, until_us: u64) -> Result<(), Missing> {
    let mut last_setbacks_us: BTreeMap<&str, u64> = BTreeMap::new();
    let mut last_answers_us: BTreeMap<&str, u64> = BTreeMap::new();
    for kind in Kind::all(history, workload, until_us) {
        if let Some(reason) = kind.doubt(history.healed_us) {
            let observation =
                format!("`{}` of {} {reason}", kind.operations[0].f, history.workloads[workload]);
            return missing(observation, "keep trying each kind of operation until SIGTERM");
        }
        for operation in &kind.operations {
            let Some(node) = &operation.node else { continue };
            let (times, time_us) = match kind.setback(operation) {
                Some(setback) => (&mut last_setbacks_us, Some(setback.time_us)),
                None => (&mut last_answers_us, operation.answered_us().filter(|time| *time < until_us)),
            };
            let last_us = times.entry(node).or_default();
            *last_us = time_us.unwrap_or(0).max(*last_us);
        }
    }
    let mut nodes = last_setbacks_us.into_iter();
    match nodes.find(|(node, setback_us)| last_answers_us.get(node) <= Some(setback_us)) {
        Some((node, _)) => silent_node(node),
        None => Ok(()),
    }
}

/// Returns the operations of a workload that ended with an error within `times`.
pub(super) fn errors(
    history: &History,
    workload: usize,
    times: Range<u64>,
) -> impl DoubleEndedIterator<Item = &Operation> {
    let operations = history.operations_of(workload);
    operations.filter(move |operation| operation.error_us().is_some_and(|time| times.contains(&time)))
}

/// Returns an objection if most lines of a workload arrived in blocks. Their times then say little about the system.
pub(super) fn buffered_output(history: &History, workload: usize) -> Option<Judgement> {
    let lines =
        history.operations_of(workload).flat_map(|operation| [Some(operation.start_us), operation.end_us]);
    let mut times: Vec<u64> = lines.flatten().collect();
    times.sort_unstable();
    let mut previous_us = 0;
    let mut in_blocks = 0;
    for block in times.chunk_by(|earlier, later| later - earlier < BLOCK_GAP_US) {
        let first_us = block[0];
        let last_us = block[block.len() - 1];
        let follows_pause = first_us - previous_us > (last_us - first_us) * BLOCK_PAUSE_FACTOR;
        if block.len() >= BLOCK_LINES && follows_pause {
            in_blocks += block.len();
        }
        previous_us = last_us;
    }
    let is_buffered = in_blocks * 4 > times.len() * 3;
    if !is_buffered {
        return None;
    }
    let name = &history.workloads[workload];
    Some(Judgement::inconclusive(format!(
        "the lines of {name} arrived in blocks, so its outages cannot be measured; flush the output after each line"
    )))
}
