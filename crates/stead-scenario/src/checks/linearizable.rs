//! Checks that each key behaves as one register, with porcupine's search.

use super::{Finding, MAX_EVIDENCE, Verdict, by_key};
use crate::history::{History, Operation, Outcome};
use porcupine_rs::{CheckResult, Model};
use serde_json::Value;
use std::{
    collections::{HashMap, HashSet},
    marker::PhantomData,
    sync::atomic::{AtomicIsize, Ordering},
    time::{Duration, Instant},
};

const NAME: &str = "linearizable";
/// The memory for one search, which stores one bit per operation and some more bytes for each state that it visits.
const MAX_SEARCH_BYTES: usize = 1 << 30;
const STATE_BYTES: usize = 128;

/// Values are numbered. A register starts with 0, which stands for null.
#[derive(Debug, Clone, Copy)]
enum Step {
    Read(usize),
    Write(usize),
    Cas { from: usize, to: usize, is_certain: bool },
}

#[derive(Debug, Clone)]
struct Register<'a>(PhantomData<&'a ()>);

impl<'a> Model for Register<'a> {
    type State = usize;
    /// A step, and how many more states the search may visit. With none left, every step is refused, which ends it.
    type Op = (Step, &'a AtomicIsize);
    type Metadata = ();

    fn init() -> usize {
        0
    }

    fn step(state: &usize, (step, budget): &Self::Op) -> (bool, usize) {
        let (is_legal, next) = match *step {
            Step::Read(value) => (value == *state, *state),
            Step::Write(value) => (true, value),
            Step::Cas { from, to, .. } if from == *state => (true, to),
            Step::Cas { is_certain, .. } => (!is_certain, *state),
        };
        (is_legal && budget.fetch_sub(1, Ordering::Relaxed) > 0, next)
    }
}

pub(super) fn check(history: &History, limit: Duration) -> Finding {
    let began = Instant::now();
    let remaining = || limit.saturating_sub(began.elapsed());
    let inconclusive = |reason: String| Finding::new(NAME, Verdict::Inconclusive, reason);
    let mut keys = match by_key(history) {
        Ok(keys) => keys,
        Err(reason) => return inconclusive(reason),
    };
    keys.retain(|operations| operations.iter().all(|one| one.f != "add"));
    let is_malformed =
        |one: &&&Operation| one.f == "cas" && one.value.as_array().is_none_or(|pair| pair.len() != 2);
    if let Some(cas) = keys.iter().flatten().find(is_malformed) {
        return inconclusive(format!("the value of a `cas` must be [old, new]: {cas}"));
    }
    let (mut undecided, mut violations) = (0, Vec::new());
    for operations in &keys {
        match search(operations, u64::MAX, remaining()) {
            CheckResult::Ok => {}
            CheckResult::Unknown => undecided += 1,
            CheckResult::Illegal => violations.push(operations),
        }
    }
    let first = violations.iter().filter_map(|all| Some((first_violation(all, remaining)?, *all)));
    if let Some((culprit, operations)) = first.min_by_key(|(culprit, _)| culprit.end_us) {
        return explain(history, culprit, operations);
    }
    let acknowledged = |is_read: bool| {
        keys.iter().flatten().filter(|one| one.outcome == Outcome::Ok && (one.f == "read") == is_read).count()
    };
    match (undecided, acknowledged(true), acknowledged(false)) {
        (1.., ..) => inconclusive(format!(
            "{undecided} of {} keys need too much time or memory to check; spread the operations over more keys",
            keys.len()
        )),
        (_, 0, _) | (.., 0) => inconclusive("the history needs a successful `read` and `write`".to_owned()),
        (_, reads, writes) => {
            let summary = format!("all {} successful reads and writes have a valid order", reads + writes);
            Finding::new(NAME, Verdict::Passed, summary)
        }
    }
}

/// Checks the history as it was at `until_us`.
fn search(operations: &[&Operation], until_us: u64, limit: Duration) -> CheckResult {
    if limit.is_zero() {
        return CheckResult::Unknown;
    }
    let budget = AtomicIsize::new((MAX_SEARCH_BYTES / (operations.len() / 8 + STATE_BYTES)) as isize);
    let mut numbers: HashMap<&Value, usize> = HashMap::from([(&Value::Null, 0)]);
    let mut number = |value| {
        let next = numbers.len();
        *numbers.entry(value).or_insert(next)
    };
    let mut steps = Vec::new();
    for one in operations.iter().filter(|one| one.start_us <= until_us && one.outcome != Outcome::Fail) {
        let end_us = one.acknowledged_us().filter(|end| *end <= until_us);
        let step = match one.f.as_str() {
            "read" if end_us.is_none() => continue,
            "read" => Step::Read(number(&one.value)),
            "write" => Step::Write(number(&one.value)),
            _ => Step::Cas {
                from: number(&one.value[0]),
                to: number(&one.value[1]),
                is_certain: end_us.is_some(),
            },
        };
        let (call_time, return_time) = (one.start_us as i64, end_us.map_or(i64::MAX, |end| end as i64));
        steps.push(porcupine_rs::Operation::<Register<'_>> {
            client_id: None,
            call_time,
            return_time,
            op: (step, &budget),
            metadata: None,
        });
    }
    // Each change with an unknown outcome doubles the search. If nothing saw its value, it may as well not have happened.
    let observed = steps.iter().filter_map(|step| match step.op.0 {
        Step::Read(value) | Step::Cas { from: value, .. } => Some(value),
        Step::Write(_) => None,
    });
    let observed: HashSet<usize> = observed.collect();
    steps.retain(|step| match step.op.0 {
        Step::Write(value) | Step::Cas { to: value, .. } => {
            step.return_time < i64::MAX || observed.contains(&value)
        }
        Step::Read(_) => true,
    });
    match porcupine_rs::check_operations_timeout(&steps, limit) {
        CheckResult::Illegal if budget.load(Ordering::Relaxed) < 0 => CheckResult::Unknown,
        result => result,
    }
}

/// Returns the operation whose end made an illegal history illegal, or a later one if the time runs out.
fn first_violation<'a>(
    operations: &[&'a Operation],
    remaining: impl Fn() -> Duration,
) -> Option<&'a Operation> {
    let mut ended = Vec::from_iter(operations.iter().filter_map(|one| Some((one.acknowledged_us()?, *one))));
    ended.sort_by_key(|(end, _)| *end);
    let at = ended.partition_point(|(end, _)| search(operations, *end, remaining()) != CheckResult::Illegal);
    ended.get(at).or(ended.last()).map(|(_, one)| *one)
}

/// Shows the culprit with the latest changes before it, and the change that wrote the value that it saw.
fn explain(history: &History, culprit: &Operation, operations: &[&Operation]) -> Finding {
    let moment_us = culprit.end_us.unwrap_or(culprit.start_us);
    let seen = if culprit.f == "cas" { &culprit.value[0] } else { &culprit.value };
    let earlier = operations.iter().copied().rev().filter(|one| one.start_us < moment_us && *one != culprit);
    let source = earlier.clone().find(|one| match one.f.as_str() {
        "cas" => one.value[1] == *seen,
        f => f == "write" && one.value == *seen,
    });
    let latest = earlier.filter(|one| one.outcome == Outcome::Ok).take(MAX_EVIDENCE / 2);
    let mut shown: Vec<&Operation> = source.into_iter().chain(latest).collect();
    shown.sort_by_key(|one| one.start_us);
    shown.dedup();
    let summary =
        format!("no order of the operations explains this at {:.1} s: {culprit}", history.seconds(moment_us));
    Finding::failure(NAME, summary, moment_us, shown.into_iter().chain([culprit]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::history;
    use Verdict::{Failed, Inconclusive, Passed};
    use proptest::prelude::*;

    const LIMIT: Duration = Duration::from_secs(600);

    #[test]
    fn unknown_outcomes_may_take_effect_late_and_failures_never() {
        for (events, verdict) in [
            ("0 invoke write 1; 1 invoke read; 1 ok read 1; 0 ok", Passed),
            ("0 invoke write 1; 0 ok; 1 invoke read; 1 ok read null", Failed),
            ("0 invoke write 1; 0 info; 0 invoke write 2; 0 ok; 1 invoke read; 1 ok read 1", Passed),
            ("0 invoke write 1; 0 fail; 0 invoke write 2; 0 ok; 1 invoke read; 1 ok read 1", Failed),
            ("0 invoke write 1; 0 ok; 0 invoke cas [1,2]; 0 info; 1 invoke read; 1 ok read 2", Passed),
            ("0 invoke write 1; 0 ok; 0 invoke cas [3,2]; 0 ok", Failed),
            ("0 invoke write 1; 0 ok; 0 invoke cas 2; 0 ok", Inconclusive),
            ("0 invoke write [7]; 0 ok; 0 invoke read; 0 ok read [7.0]", Passed),
            ("0 invoke read; 0 ok read null", Inconclusive),
        ] {
            assert_eq!(check(&history(events), LIMIT).verdict, verdict, "{events}");
        }
        let good = history("0 invoke write 1; 0 ok; 0 invoke read; 0 ok read 1");
        assert_eq!(check(&good, Duration::ZERO).verdict, Inconclusive);
    }

    #[test]
    fn the_first_stale_read_is_named() {
        let stale = "1 invoke read; 1 ok read 1";
        let found = check(
            &history(&format!("0 invoke write 1; 0 ok; {stale}; 0 invoke write 2; 0 ok; {stale}; {stale}")),
            LIMIT,
        );
        assert_eq!(found.moment_us, Some(8_000_000));
        assert_eq!(found.operations.first().unwrap().to_string(), "process 0: write 1: ok");
    }

    proptest! {
        /// Three processes use a real register. Each operation is invoked, takes effect and ends in separate steps.
        #[test]
        fn a_real_register_never_fails(steps in proptest::collection::vec((0..3usize, 0..4u8), 0..80)) {
            let (mut events, mut register) = (vec!["9 invoke write 0; 9 ok; 9 invoke read; 9 ok read 0".to_owned()], 0);
            let mut pending = [None::<(Option<usize>, Option<usize>)>; 3];
            for (number, (process, choice)) in (1..).zip(steps) {
                pending[process] = match pending[process] {
                    None => {
                        let write = (choice < 2).then_some(number);
                        events.push(write.map_or(format!("{process} invoke read"), |v| format!("{process} invoke write {v}")));
                        Some((write, None))
                    }
                    Some(_) if choice == 0 => {
                        events.push(format!("{process} info"));
                        None
                    }
                    Some((write, None)) => {
                        register = write.unwrap_or(register);
                        Some((write, Some(register)))
                    }
                    Some((write, Some(seen))) => {
                        events.push(format!("{process} ok {} {seen}", if write.is_some() { "write" } else { "read" }));
                        None
                    }
                };
            }
            prop_assert_eq!(check(&history(&events.join(";")), LIMIT).verdict, Passed);
        }
    }
}
