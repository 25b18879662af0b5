//! The definitions of docs/reference/checks.md, written down as directly as possible. They share no code with the checks,
//! and are far too slow for real histories.

use crate::{
    checks::Verdict,
    history::{History, Operation, Outcome},
};
use ijson::IValue;
use stead_spec::faults::Fault;

const STEADY_US: u64 = 3_000_000;

fn precedes(one: &Operation, other: &Operation) -> bool {
    one.end_us.is_some_and(|end| end < other.start_us)
}

fn is_ok(operation: &Operation) -> bool {
    operation.outcome == Outcome::Ok
}

fn is_refused(operation: &Operation) -> bool {
    operation.f.as_str() == "cas" && operation.outcome == Outcome::Fail && operation.error.is_none()
}

fn is_answered(operation: &Operation) -> bool {
    is_ok(operation) || is_refused(operation)
}

fn is_change(operation: &Operation) -> bool {
    ["write", "delete", "cas", "add"].contains(&operation.f.as_str()) && operation.outcome != Outcome::Fail
}

fn stored(change: &Operation) -> &IValue {
    match change.f.as_str() {
        "delete" => &crate::history::NULL,
        "cas" => item(&change.value, 1),
        _ => &change.value,
    }
}

/// Returns what a successful read or `cas` found.
fn found(operation: &Operation) -> &IValue {
    if operation.f.as_str() == "cas" { item(&operation.value, 0) } else { &operation.value }
}

fn is_final(read: &Operation, history: &History) -> bool {
    !read.may_lag && read.start_us >= history.stopped_us
}

pub(super) fn item(value: &IValue, index: usize) -> &IValue {
    value.as_array().and_then(|list| list.get(index)).unwrap_or(&crate::history::NULL)
}

fn list(value: &IValue) -> Vec<&IValue> {
    value.as_array().into_iter().flatten().collect()
}

struct Key<'a>(Vec<&'a Operation>);

impl<'a> Key<'a> {
    fn matching(&self, holds: impl Fn(&Operation) -> bool) -> Vec<&'a Operation> {
        self.0.iter().copied().filter(|operation| holds(operation)).collect()
    }

    fn is_set(&self) -> bool {
        self.0.iter().any(|operation| operation.f.as_str() == "add")
    }

    fn reads(&self) -> Vec<&'a Operation> {
        self.matching(|operation| operation.f.as_str() == "read" && is_ok(operation))
    }

    fn observations(&self) -> Vec<&'a Operation> {
        self.matching(|operation| ["read", "cas"].contains(&operation.f.as_str()) && is_ok(operation))
    }

    fn acknowledged(&self) -> Vec<&'a Operation> {
        self.matching(|operation| is_change(operation) && is_ok(operation))
    }

    /// Returns the changes that store `value` and had started by the end of `read`.
    fn sources(&self, value: &IValue, read: &Operation) -> Vec<&'a Operation> {
        self.matching(|change| is_change(change) && stored(change) == value && !precedes(read, change))
    }

    fn can_be_judged(&self) -> bool {
        self.0.iter().all(|operation| {
            let fits_set = match operation.f.as_str() {
                "add" => true,
                "read" => !is_ok(operation) || operation.value.is_array() || operation.value.is_null(),
                _ => false,
            };
            operation.workload == self.0[0].workload
                && is_known(operation)
                && (fits_set || !self.is_set())
                && (operation.f.as_str() != "cas" || list(&operation.value).len() == 2)
        })
    }

    fn has_phantom(&self) -> bool {
        self.observations().iter().any(|read| {
            if !self.is_set() {
                return !found(read).is_null() && self.sources(found(read), read).is_empty();
            }
            let elements = list(&read.value);
            elements.iter().any(|element| {
                elements.iter().filter(|other| *other == element).count() > self.sources(element, read).len()
            })
        })
    }

    fn has_loss(&self) -> bool {
        let mut current = self.observations();
        current.retain(|read| !read.may_lag);
        let is_complete_before = |source: &Operation, change: &Operation| {
            let value = stored(source);
            let is_unique = self.matching(|other| is_change(other) && stored(other) == value).len() == 1;
            let was_seen = current.iter().any(|read| found(read) == value && precedes(read, change));
            is_ok(source) && precedes(source, change) || is_unique && !value.is_null() && was_seen
        };
        let misses = |read: &Operation, change: &Operation| match self.is_set() {
            true => !list(&read.value).contains(&&change.value),
            false => self.sources(found(read), read).iter().all(|source| is_complete_before(source, change)),
        };
        self.acknowledged()
            .iter()
            .any(|change| current.iter().any(|read| precedes(change, read) && misses(read, change)))
    }

    fn has_disagreement(&self, history: &History) -> bool {
        let mut reads = self.reads();
        if self.is_set() {
            reads.retain(|read| !read.may_lag);
            let loses = |one: &Operation, other: &Operation| {
                precedes(one, other)
                    && list(&one.value).iter().any(|found| !list(&other.value).contains(found))
            };
            return reads.iter().any(|one| reads.iter().any(|other| loses(one, other)));
        }
        reads.retain(|read| {
            is_final(read, history)
                && self.acknowledged().iter().all(|change| precedes(change, read))
                && self
                    .matching(|change| is_change(change) && !is_ok(change) && *stored(change) == read.value)
                    .is_empty()
        });
        reads.iter().any(|one| reads.iter().any(|other| one.value != other.value))
    }

    fn has_read_data(&self) -> bool {
        let has_data = |read: &Operation| {
            if self.is_set() { !list(&read.value).is_empty() } else { !read.value.is_null() }
        };
        self.reads().iter().any(|read| !read.may_lag && has_data(read))
    }

    fn has_survived(&self, time_us: u64) -> bool {
        self.observations().iter().filter(|read| read.start_us > time_us).any(|read| {
            let values = if self.is_set() { list(&read.value) } else { vec![found(read)] };
            values.into_iter().filter(|value| self.is_set() || !value.is_null()).any(|value| {
                self.sources(value, read).iter().all(|source| is_ok(source) && source.end_us < Some(time_us))
            })
        })
    }

    /// Tries every sequence of the remaining operations. `values` has a set's elements, or a register's values so far.
    fn has_sequence(&self, remaining: &[&'a Operation], values: &[&'a IValue]) -> bool {
        if !remaining.iter().any(|operation| is_answered(operation)) {
            return true;
        }
        let latest = values.last().copied().unwrap_or(&crate::history::NULL);
        (0..remaining.len()).any(|index| {
            let next = remaining[index];
            let may_be_next = !remaining.iter().any(|other| is_answered(other) && precedes(other, next));
            let is_possible = match next.f.as_str() {
                "read" if self.is_set() => {
                    let elements = list(&next.value);
                    elements.iter().all(|element| values.contains(element))
                        && values.iter().all(|value| elements.contains(value))
                }
                "read" => next.value == *latest,
                "cas" => (*item(&next.value, 0) == *latest) != is_refused(next),
                _ => true,
            };
            let rest = [&remaining[..index], &remaining[index + 1..]].concat();
            let after: Vec<&IValue> =
                values.iter().copied().chain(is_change(next).then(|| stored(next))).collect();
            may_be_next && is_possible && self.has_sequence(&rest, &after)
        })
    }
}

fn is_known(operation: &Operation) -> bool {
    ["read", "write", "delete", "cas", "add"].contains(&operation.f.as_str())
}

/// Returns the keys that can be judged, and whether those are all.
fn keys<'a>(history: &'a History, workloads: &[usize]) -> (Vec<Key<'a>>, bool) {
    let relevant = history
        .operations
        .iter()
        .filter(|operation| is_known(operation) || operation.outcome != Outcome::Fail);
    let (keyless, keyed): (Vec<&Operation>, Vec<&Operation>) =
        relevant.partition(|operation| !is_known(operation) && operation.key.is_null());
    if keyless.iter().any(|operation| workloads.contains(&operation.workload)) {
        return (Vec::new(), false);
    }
    let mut keys: Vec<Key<'_>> = Vec::new();
    for operation in keyed.iter().filter(|operation| workloads.contains(&operation.workload)) {
        if !keys.iter().any(|key| key.0[0].key == operation.key) {
            keys.push(Key(keyed.iter().copied().filter(|other| other.key == operation.key).collect()));
        }
    }
    let is_complete = keys.iter().all(Key::can_be_judged);
    keys.retain(Key::can_be_judged);
    (keys, is_complete)
}

fn verdict(has_failed: bool, is_proven: bool) -> Verdict {
    match (has_failed, is_proven) {
        (true, _) => Verdict::Failed,
        (false, true) => Verdict::Passed,
        (false, false) => Verdict::Inconclusive,
    }
}

/// Returns whether a run has what every check of data needs.
fn has_evidence(history: &History, workloads: &[usize], keys: &[Key<'_>]) -> bool {
    let kinds: [fn(&Fault) -> bool; 4] = [
        |fault| matches!(fault, Fault::PowerCut { .. }),
        |fault| matches!(fault, Fault::Lose { .. }),
        |fault| matches!(fault, Fault::KillProcess { .. }),
        |fault| matches!(fault, Fault::RestartProcess { .. }),
    ];
    let is_tested = |is_of_kind: &fn(&Fault) -> bool| {
        let faults: Vec<_> =
            history.faults.iter().filter(|fault| fault.parts.iter().any(is_of_kind)).collect();
        faults.is_empty()
            || faults.iter().any(|fault| keys.iter().any(|key| key.has_survived(fault.applied_us.unwrap())))
    };
    let own = history.operations.iter().filter(|operation| workloads.contains(&operation.workload));
    let mut errors =
        own.clone().filter(|error| error.node.is_some() && error.end_us.is_some() && !is_answered(error));
    let answers_again = |error: &Operation| {
        own.clone().any(|other| {
            other.node == error.node && is_answered(other) && other.end_us >= Some(history.healed_us)
        })
    };
    let is_readable = |key: &Key<'_>| {
        let attempts = key.matching(|read| read.f.as_str() == "read" && is_final(read, history));
        let is_made_up_for = |read: &Operation| {
            attempts.iter().any(|other| is_ok(other) && (read.node.is_none() || other.node == read.node))
        };
        attempts.iter().copied().filter(|read| read.end_us.is_some()).all(is_made_up_for)
    };
    kinds.iter().all(is_tested) && errors.all(answers_again) && keys.iter().all(is_readable)
}

pub fn no_lost_writes(history: &History, workloads: &[usize]) -> Verdict {
    let (keys, is_complete) = keys(history, workloads);
    let is_read_at_the_end = |key: &Key<'_>| {
        let is_after =
            |change: &Operation, read: &Operation| is_final(read, history) && precedes(change, read);
        key.acknowledged().iter().all(|change| key.reads().iter().any(|read| is_after(change, read)))
    };
    let is_read_on_each_node = |key: &Key<'_>| {
        let attempts = key.matching(|read| read.f.as_str() == "read" && is_final(read, history));
        let is_answered = |node| attempts.iter().any(|read| is_ok(read) && read.node.as_ref() == Some(node));
        attempts.iter().all(|read| read.node.as_ref().is_none_or(is_answered))
    };
    verdict(
        keys.iter().any(|key| key.has_phantom() || key.has_loss() || key.has_disagreement(history)),
        is_complete
            && keys.iter().any(|key| !key.acknowledged().is_empty())
            && keys.iter().all(is_read_at_the_end)
            && keys.iter().all(is_read_on_each_node)
            && has_evidence(history, workloads, &keys),
    )
}

pub fn linearizable(history: &History, workloads: &[usize]) -> Verdict {
    let (keys, is_complete) = keys(history, workloads);
    let is_ordered = |operation: &Operation| {
        is_change(operation)
            || is_answered(operation) && !(operation.f.as_str() == "read" && operation.may_lag)
    };
    verdict(
        keys.iter().any(|key| key.has_phantom() || !key.has_sequence(&key.matching(is_ordered), &[])),
        is_complete
            && keys.iter().any(|key| !key.acknowledged().is_empty() && key.has_read_data())
            && has_evidence(history, workloads, &keys),
    )
}

/// One workload until it gets SIGTERM.
struct Workload<'a> {
    history: &'a History,
    operations: Vec<&'a Operation>,
}

impl<'a> Workload<'a> {
    fn new(history: &'a History, index: usize) -> Self {
        Self {
            history,
            operations: history.operations.iter().filter(|operation| operation.workload == index).collect(),
        }
    }

    fn end(&self, operation: &Operation) -> Option<u64> {
        operation.end_us.filter(|end| *end < self.history.stopped_us)
    }

    /// Returns the times of the answers to one `f`, or to all.
    fn answers(&self, f: Option<&str>) -> Vec<u64> {
        let answered = self
            .operations
            .iter()
            .filter(|operation| is_answered(operation) && f.is_none_or(|f| operation.f.as_str() == f));
        answered.filter_map(|operation| self.end(operation)).collect()
    }

    fn timeout_us(&self, f: &str) -> u64 {
        let is_usual = |end: &u64| self.history.faults.iter().all(|fault| *end < fault.start_us);
        let answered =
            self.operations.iter().filter(|operation| is_answered(operation) && operation.f.as_str() == f);
        let latencies =
            answered.filter_map(|operation| Some(self.end(operation).filter(is_usual)? - operation.start_us));
        latencies.map(|latency| 2 * latency).fold(STEADY_US, u64::max)
    }

    /// Returns the time of an operation's error.
    fn error(&self, operation: &Operation) -> Option<u64> {
        let stopped_us = self.history.stopped_us;
        match self.end(operation) {
            Some(end) => (!is_answered(operation)).then_some(end),
            None => (operation.start_us + self.timeout_us(&operation.f) < stopped_us).then_some(stopped_us),
        }
    }

    fn is_left_out(&self, f: &str) -> bool {
        let answers = self.answers(Some(f));
        let errors = self
            .operations
            .iter()
            .filter(|operation| operation.f.as_str() == f)
            .filter_map(|own| self.error(own));
        errors.max().is_some_and(|last| {
            answers.is_empty()
                || last < self.history.healed_us && answers.iter().all(|answer| *answer <= last)
        })
    }

    fn has_recovered_at(&self, time: u64) -> bool {
        let healed_us = self.history.healed_us;
        let is_fine = |operation: &&Operation| match (self.error(operation), self.end(operation)) {
            _ if self.is_left_out(&operation.f) => true,
            (Some(error), _) => {
                self.answers(Some(&operation.f)).iter().any(|answer| error < *answer && *answer <= time)
            }
            (None, Some(end)) => {
                let is_slow = end - operation.start_us > self.timeout_us(&operation.f);
                end <= time || operation.start_us >= healed_us && !is_slow
            }
            (None, None) => true,
        };
        time >= healed_us
            && self.operations.iter().all(is_fine)
            && self.answers(None).iter().any(|answer| *answer >= time + STEADY_US)
    }

    /// Returns whether the recovery at `time` was late only because its operation started late.
    fn waited_for_client(&self, deadline: u64, time: u64) -> bool {
        let is_fine = |operation: &&Operation| match operation.end_us {
            Some(end) if end == time && operation.start_us <= deadline => false,
            Some(end) if deadline < end && end <= time => {
                is_answered(operation) && end <= operation.start_us + STEADY_US
            }
            _ => true,
        };
        self.operations.iter().all(is_fine)
            && self.answers(None).iter().any(|answer| (self.history.healed_us..=deadline).contains(answer))
    }

    fn recovers_within(&self, limit_us: u64) -> Verdict {
        let History { healed_us, stopped_us, .. } = *self.history;
        let is_left_out = |operation: &&Operation| self.is_left_out(&operation.f);
        let stays_silent = |operation: &&Operation| {
            let answers =
                self.operations.iter().filter(|other| other.node == operation.node && is_answered(other));
            let last_us = answers.filter_map(|answer| self.end(answer)).max();
            operation.node.is_some() && self.error(operation).is_some_and(|error| last_us <= Some(error))
        };
        let is_proven =
            !self.operations.iter().any(|operation| is_left_out(operation) || stays_silent(operation));
        match self.answers(None).into_iter().filter(|time| self.has_recovered_at(*time)).min() {
            Some(time)
                if time > healed_us + limit_us && self.waited_for_client(healed_us + limit_us, time) =>
            {
                Verdict::Inconclusive
            }
            Some(time) => verdict(time > healed_us + limit_us, is_proven),
            None => verdict(stopped_us >= healed_us + limit_us + STEADY_US, false),
        }
    }
}

pub fn longest_outage(history: &History, workloads: &[usize], limit_us: u64) -> Verdict {
    let has_outage = |index: &usize| {
        let mut times = Workload::new(history, *index).answers(None);
        times.extend([history.start_us.unwrap(), history.stopped_us]);
        let is_empty = |from: u64, to: u64| !times.iter().any(|time| from < *time && *time < to);
        times.iter().any(|from| times.iter().any(|to| *to > from + limit_us && is_empty(*from, *to)))
    };
    verdict(workloads.iter().any(has_outage), true)
}

pub fn recovers_within(history: &History, workloads: &[usize], limit_us: u64) -> Verdict {
    workloads.iter().map(|index| Workload::new(history, *index).recovers_within(limit_us)).max().unwrap()
}
