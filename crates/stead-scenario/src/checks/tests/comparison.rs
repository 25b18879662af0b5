//! Compares the checks with their definitions on random histories.
//!
//! The histories come from a simulated store with two replicas. It is correct, apart from rare mistakes, so that a
//! verdict usually hangs on one detail.

use super::definitions::item;
use super::{definitions, notation::scenario};
use crate::{
    checks::{Verdict, judge},
    history::{History, InjectedFault, Operation, Outcome},
};
use ijson::{IValue, ijson};
use std::collections::{BTreeMap, HashMap};
use stead_spec::faults::Fault;

const HISTORIES: u64 = 12_000;
/// All times are multiples of this, so that many are equal.
const TICK_US: u64 = 500_000;
const CHECKS: &str = "{no_lost_writes: true, linearizable: true, longest_outage: 4s, recovers_within: 3s}";

/// Xorshift, which is enough to vary the histories.
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self((seed + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 16) % limit
    }

    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize].clone()
    }
}

/// Every state that each key has had. A lagging replica returns any of them.
#[derive(Default)]
struct Store(HashMap<IValue, Vec<IValue>>);

impl Store {
    fn apply(&mut self, operation: &mut Operation, random: &mut Random) {
        let states = self.0.entry(operation.key.clone()).or_insert_with(|| vec![IValue::NULL]);
        let current = states.last().unwrap().clone();
        let is_mistake = random.one_in(14);
        let next = match operation.f.as_str() {
            "read" => {
                operation.value = if operation.may_lag || is_mistake { random.pick(states) } else { current };
                if let Some(elements) =
                    operation.value.as_array_mut().filter(|list| !list.is_empty() && random.one_in(8))
                {
                    elements.remove(0);
                }
                return;
            }
            "write" => operation.value.clone(),
            "delete" => IValue::NULL,
            "add" => current.as_array().into_iter().flatten().chain([&operation.value]).cloned().collect(),
            "cas" if (*item(&operation.value, 0) == current) != is_mistake => {
                item(&operation.value, 1).clone()
            }
            "cas" if operation.outcome == Outcome::Ok => {
                operation.outcome = Outcome::Fail;
                return;
            }
            _ => return,
        };
        let has_effect = match operation.outcome {
            Outcome::Ok => !is_mistake,
            Outcome::Fail => is_mistake,
            Outcome::Info => !random.one_in(3),
        };
        states.extend(has_effect.then_some(next));
    }
}

fn history(random: &mut Random) -> History {
    let all_values = [
        ijson!(null),
        ijson!(1),
        ijson!("1"),
        ijson!(1.5),
        ijson!(true),
        ijson!([1]),
        ijson!([]),
        ijson!({"a": 1, "b": [null]}),
    ];
    let values: Vec<IValue> = (0..2 + random.below(4)).map(|_| random.pick(&all_values)).collect();
    let keys: Vec<IValue> = (0..1 + random.below(2)).map(|_| random.pick(&all_values)).collect();
    let words: &[&str] = random.pick(&[
        &["read", "write"][..],
        &["read", "write", "cas", "cas", "delete"],
        &["read", "cas", "cas", "write"],
        &["read", "add"],
        &["read", "read", "add"],
        &["read", "read", "write", "write", "add", "cas", "txn"],
    ]);
    let workloads = if random.one_in(5) { 2 } else { 1 };
    let stop = 8 + random.below(14);
    let error_rate = random.pick(&[2, 5, 20]);
    let length = random.pick(&[2, 4, 12]);
    let count = 2 + random.below(7);

    let mut timed = Vec::new();
    for process in 0..count + keys.len() as u64 + random.below(2) {
        let is_final = process >= count;
        let f = if is_final { "read" } else { random.pick(words) };
        let index = if is_final {
            (process - count) as usize % keys.len()
        } else {
            random.below(keys.len() as u64) as usize
        };
        let start = if is_final { stop + random.below(length) } else { random.below(stop) };
        let end = start + random.below(length);
        let outcome = match random.one_in(if is_final { 12 } else { error_rate }) {
            true => random.pick(&[Outcome::Info, Outcome::Info, Outcome::Fail]),
            false => Outcome::Ok,
        };
        let value = match f {
            "cas" if !random.one_in(60) => ijson!([random.pick(&values), random.pick(&values)]),
            _ => random.pick(&values),
        };
        let latest = if outcome == Outcome::Info { end + 6 } else { end };
        let operation = Operation {
            workload: if random.one_in(20) { workloads - 1 } else { index % workloads },
            process,
            f: f.into(),
            key: keys[index].clone(),
            value,
            outcome,
            error: (outcome != Outcome::Ok).then(|| "timeout".to_owned()),
            start_us: start * TICK_US,
            end_us: (outcome != Outcome::Info || !random.one_in(3)).then_some(end * TICK_US),
            node: random.pick(&[None, Some("node1"), Some("node2")]).map(str::to_owned),
            may_lag: f == "read" && random.one_in(6),
            extra: Default::default(),
        };
        timed.push((start + random.below(latest - start + 1), operation));
    }
    timed.sort_by_key(|(effect, _)| *effect);
    let mut store = Store::default();
    let mut operations: Vec<Operation> = timed.into_iter().map(|(_, operation)| operation).collect();
    operations.iter_mut().for_each(|operation| store.apply(operation, random));
    operations.sort_by_key(|operation| operation.start_us);

    let healed_us = random.below(stop / 2) * TICK_US;
    let node = "node1".parse().unwrap();
    let parts = vec![if random.one_in(3) {
        Fault::PowerCut { node, kept_percent: None }
    } else {
        Fault::Pause { node }
    }];
    let fault = InjectedFault {
        start_us: healed_us,
        applied_us: Some(healed_us),
        end_us: healed_us,
        parts,
        ..InjectedFault::default()
    };
    let names = vec![String::new(); workloads];
    History {
        start_us: Some(0),
        healed_us,
        stopped_us: stop * TICK_US,
        faults: vec![fault],
        operations: operations.into_iter().collect(),
        ..History::new(1, names)
    }
}

#[test]
fn the_checks_agree_with_their_definitions() {
    let scenario = scenario(CHECKS, &format!("[{{run: one, checks: {CHECKS}}}, {{run: other}}]"));
    let mut counts: BTreeMap<(String, Verdict), u64> = BTreeMap::new();
    for seed in 0..HISTORIES {
        let history = history(&mut Random::new(seed));
        let all: Vec<usize> = (0..history.workloads.len()).collect();
        for finding in judge(&scenario, &history) {
            let (check, workloads) = match finding.check.strip_prefix("workload[0].") {
                Some(check) => (check, &all[..1]),
                None => (finding.check.as_str(), &all[..]),
            };
            let expected = match check {
                "no_lost_writes" => definitions::no_lost_writes(&history, workloads),
                "linearizable" => definitions::linearizable(&history, workloads),
                "longest_outage" => definitions::longest_outage(&history, workloads, 4_000_000),
                "recovers_within" => definitions::recovers_within(&history, workloads, 3_000_000),
                _ => continue,
            };
            assert_eq!(
                finding.verdict,
                expected,
                "seed {seed}, {}: {}\n{}",
                finding.check,
                finding.summary,
                crate::fixtures::stored(&history)
            );
            *counts.entry((check.to_owned(), expected)).or_default() += 1;
        }
    }
    // Every verdict of every check is common, except that an outage is never inconclusive here.
    assert!(counts.len() == 11 && counts.values().all(|count| *count > HISTORIES / 25), "{counts:#?}");
}
