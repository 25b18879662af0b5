//! Compares `isolation` with a search through all executions, on random histories.
//!
//! The search knows nothing of dependency graphs. The histories end with a read of every key, because only then does a
//! cycle exist whenever no execution does.

use super::{
    comparison::Random,
    notation::{parse, scenario},
};
use crate::{
    checks::{Verdict, judge},
    history::{History, Operation, Outcome},
};
use ijson::{IValue, ijson};
use std::collections::BTreeMap;

const HISTORIES: u64 = 4000;
const KEYS: usize = 2;
const LEVELS: [&str; 4] = ["read-committed", "snapshot-isolation", "serializable", "strict-serializable"];

type State = [Vec<IValue>; KEYS];

fn steps(transaction: &Operation) -> impl Iterator<Item = (bool, usize, &IValue)> {
    transaction
        .value
        .as_array()
        .unwrap()
        .iter()
        .map(|step| (step[0] == "append".into(), step[1].to_u64().unwrap() as usize, &step[2]))
}

fn commit(state: &State, transaction: &Operation) -> State {
    let mut next = state.clone();
    steps(transaction)
        .filter(|(is_append, ..)| *is_append)
        .for_each(|(_, key, element)| next[key].push(element.clone()));
    next
}

/// Returns whether each read finds one of these states, followed by the transaction's own appends.
fn reads_from(transaction: &Operation, states: &[State]) -> bool {
    let mut own = State::default();
    steps(transaction).all(|(is_append, key, value)| {
        if is_append {
            own[key].push(value.clone());
        }
        // A list with an own append is a version of the key, so nothing else may be committed between the two.
        let states = if own[key].is_empty() { states } else { &states[states.len() - 1..] };
        is_append
            || transaction.outcome != Outcome::Ok
            || states.iter().any(|state| IValue::from([&state[key][..], &own[key]].concat()) == *value)
    })
}

/// `states` has the state after each commit so far.
fn has_execution(level: &str, states: &[State], rest: &[&Operation]) -> bool {
    let current = states.last().unwrap();
    let may_commit = |transaction: &Operation| match level {
        "read-committed" => reads_from(transaction, states),
        "snapshot-isolation" => states.iter().any(|snapshot| {
            let has_conflict =
                steps(transaction).any(|(is_append, key, _)| is_append && snapshot[key] != current[key]);
            !has_conflict && reads_from(transaction, std::slice::from_ref(snapshot))
        }),
        _ => {
            let is_overtaking = rest
                .iter()
                .any(|other| other.outcome == Outcome::Ok && other.end_us < Some(transaction.start_us));
            reads_from(transaction, std::slice::from_ref(current))
                && !(level == "strict-serializable" && is_overtaking)
        }
    };
    rest.iter().all(|transaction| transaction.outcome != Outcome::Ok)
        || (0..rest.len())
            .filter(|index| rest[*index].outcome != Outcome::Fail && may_commit(rest[*index]))
            .any(|index| {
                let states = [states, &[commit(current, rest[index])]].concat();
                has_execution(level, &states, &[&rest[..index], &rest[index + 1..]].concat())
            })
}

/// Simulates a database that sometimes reads old states, leaves an element out of a list, or keeps the appends of an aborted transaction.
fn history(random: &mut Random) -> History {
    let mut states = vec![State::default()];
    let mut lines = Vec::new();
    let count = 2 + random.below(4);
    for number in 0..count {
        let pick = |random: &mut Random| {
            states.len() - 1 - if random.one_in(3) { random.below(states.len() as u64) as usize } else { 0 }
        };
        let (mut snapshot, mut own, mut value) = (pick(random), State::default(), Vec::new());
        for index in 0..1 + random.below(3) {
            let key = random.below(KEYS as u64) as usize;
            if random.one_in(2) {
                own[key].push(ijson!(number * 10 + index));
                value.push(ijson!(["append", key, number * 10 + index]));
                continue;
            }
            if random.one_in(5) {
                snapshot = pick(random);
            }
            // An append locks its key, so later reads of it are current.
            let source = if own[key].is_empty() { &states[snapshot] } else { states.last().unwrap() };
            let mut list = [&source[key][..], &own[key]].concat();
            if !list.is_empty() && random.one_in(20) {
                list.remove(random.below(list.len() as u64) as usize);
            }
            value.push(ijson!(["r", key, list]));
        }
        let outcome = ["ok", "ok", "ok", "ok", "ok", "fail", "info"][random.below(7) as usize];
        let line = format!(
            "{}-{} {number} txn null {} {outcome}",
            3 + number - random.below(3),
            3 + number + random.below(3),
            serde_json::json!(value)
        );
        if outcome == "ok" || random.one_in(2) {
            states.push(commit(states.last().unwrap(), &parse([line.as_str()]).history.operations[0]));
        }
        lines.push(line);
    }
    let last = states.last().unwrap();
    lines.push(format!("20-21 0 txn null {} ok", serde_json::json!([["r", 0, last[0]], ["r", 1, last[1]]])));
    parse(lines.iter().map(String::as_str)).history
}

#[test]
fn isolation_agrees_with_a_search_through_all_executions() {
    let mut counts: BTreeMap<(&str, Verdict), u64> = BTreeMap::new();
    let scenarios =
        LEVELS.map(|level| (level, scenario(&format!("{{isolation: {level}}}"), "[{run: client}]")));
    for seed in 0..HISTORIES {
        let history = history(&mut Random::new(seed));
        for (level, scenario) in &scenarios {
            let finding =
                judge(scenario, &history).into_iter().find(|finding| finding.check == "isolation").unwrap();
            let is_possible =
                has_execution(level, &[State::default()], &Vec::from_iter(history.operations.iter()));
            let lines = || {
                Vec::from_iter(
                    history.operations.iter().map(|one| format!("{} {:?} {one}", one.start_us, one.end_us)),
                )
                .join("\n")
            };
            assert_eq!(
                finding.verdict != Verdict::Failed,
                is_possible,
                "seed {seed}, {level}: {}\n{}",
                finding.summary,
                lines()
            );
            *counts.entry((level, finding.verdict)).or_default() += 1;
        }
    }
    let failures = LEVELS.map(|level| counts[&(level, Verdict::Failed)]);
    assert!(failures.is_sorted_by(|weaker, stronger| weaker < stronger), "{counts:#?}");
    assert!(LEVELS.iter().all(|level| counts[&(*level, Verdict::Passed)] > HISTORIES / 4), "{counts:#?}");
}
