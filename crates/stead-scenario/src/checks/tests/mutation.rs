//! Plants one defect at a time in the passing histories of `examples/faults` and `bugs`. No mutant may pass.
//!
//! `histories/bugs.etcd.blind-3.jsonl.gz` is the `history.jsonl` of a seed of `bugs/etcd/blind-3.yaml`, and so on.

use super::comparison::Random;
use crate::{
    Scenario,
    checks::{Verdict, judge},
    file::{Checks, Delivery, Isolation},
    history::{Exit, History, Operation, Outcome},
    logs::exit_with_output,
};
use flate2::read::GzDecoder;
use ijson::IValue;
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fs, io,
    path::Path,
};
use stead_core::parameters::Parameters;

/// The mutants of each defect in each workload.
const SEEDS: u64 = 10;
const CHECKS: [&str; 5] = ["no_lost_writes", "linearizable", "isolation", "delivery", "fail_on_exit"];

/// Changes the operations of one workload. Returns `None` if it finds no place for the defect.
type Plant = fn(&mut Mutant<'_>) -> Option<()>;
/// Returns whether these checks promise to find a defect.
type Promise = fn(&Checks) -> bool;

const DEFECTS: [(&str, Plant, Promise); 9] = [
    ("a dropped write", drop_write, judges_keys),
    ("a stale read", stale_read, judges_keys),
    ("a dropped append", drop_append, |checks| checks.isolation.is_some()),
    ("a stale transaction", stale_transaction, |checks| {
        checks.isolation == Some(Isolation::StrictSerializable)
    }),
    ("a dropped message", drop_message, |checks| checks.delivery.is_some()),
    ("a stopped consumer", stop_consumer, |checks| checks.delivery == Some(Delivery::Ordered)),
    ("no disk", forget_in_outages, judges_data),
    ("a stopped node", stop_node, |checks| judges_data(checks) || checks.recovers_within.is_some()),
    ("a crash", crash, |_| true),
];

fn judges_keys(checks: &Checks) -> bool {
    checks.no_lost_writes || checks.linearizable
}

fn judges_data(checks: &Checks) -> bool {
    judges_keys(checks) || checks.isolation.is_some() || checks.delivery.is_some()
}

struct Mutant<'a> {
    history: History,
    workload: usize,
    random: &'a mut Random,
}

impl Mutant<'_> {
    /// Returns the successful operations with this `f`.
    fn all(&self, f: &str) -> Vec<Operation> {
        let own = self.history.operations_of(self.workload);
        own.filter(|operation| operation.f.as_str() == f && operation.outcome == Outcome::Ok)
            .cloned()
            .collect()
    }

    fn pick<T>(&mut self, mut items: Vec<T>) -> Option<T> {
        (!items.is_empty()).then(|| items.swap_remove(self.random.below(items.len() as u64) as usize))
    }

    /// Lets `change` edit each value that the workload has read, given the operation's start and the value's key.
    fn edit_results(&mut self, mut change: impl FnMut(u64, &IValue, &mut IValue)) {
        let own = self.history.operations.iter_mut().filter(|operation| operation.workload == self.workload);
        for Operation { f, key, value, start_us, .. } in
            own.filter(|operation| operation.outcome == Outcome::Ok)
        {
            match f.as_str() {
                "read" | "poll" => change(*start_us, key, value),
                "txn" => {
                    for step in value.as_array_mut().unwrap().iter_mut().filter(|step| step[0] == "r".into())
                    {
                        change(*start_us, &step[1].clone(), &mut step[2]);
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns each acknowledged value or element, with its key and the time of its acknowledgement.
    fn stored(&self) -> Vec<(IValue, IValue, u64)> {
        let single = ["write", "add", "send"].into_iter().flat_map(|f| self.all(f));
        let mut stored =
            Vec::from_iter(single.map(|change| (change.key, change.value, change.end_us.unwrap())));
        for transaction in self.all("txn") {
            let appends =
                transaction.value.as_array().unwrap().iter().filter(|step| step[0] == "append".into());
            stored
                .extend(appends.map(|step| (step[1].clone(), step[2].clone(), transaction.end_us.unwrap())));
        }
        stored
    }
}

/// Removes the elements, messages or values that are lost from a result.
fn remove(result: &mut IValue, is_lost: impl Fn(&IValue) -> bool) {
    if let Some(elements) = result.as_array() {
        let content =
            |element: &IValue| element.as_array().and_then(|pair| pair.get(1)).unwrap_or(element).clone();
        *result = elements.iter().filter(|element| !is_lost(&content(element))).cloned().collect();
    } else if is_lost(result) {
        *result = IValue::NULL;
    }
}

/// Returns a write, a later read that shows it, and what that read would have returned without it.
fn seen_write(mutant: &mut Mutant<'_>) -> Option<(Operation, Operation, IValue)> {
    let changes = [mutant.all("write"), mutant.all("add")].concat();
    let reads = Vec::from_iter(mutant.all("read").into_iter().filter(|read| !read.may_lag));
    (0..100).find_map(|_| {
        let read = mutant.pick(reads.iter().collect())?;
        let earlier =
            changes.iter().filter(|change| change.key == read.key && change.end_us < Some(read.start_us));
        let shown = earlier.clone().filter(|change| change.f.as_str() == "add" || change.value == read.value);
        let change = mutant.pick(shown.collect())?;
        let mut without = read.value.clone();
        match change.f.as_str() {
            "add" => remove(&mut without, |element| *element == change.value),
            _ => without = earlier.clone().rfind(|older| older.end_us < Some(change.start_us))?.value.clone(),
        }
        // A write that timed out may take effect at any time, so reading its value is no defect.
        let mut in_doubt = mutant.history.operations.iter().filter(|other| other.outcome == Outcome::Info);
        (!in_doubt.any(|other| other.f.as_str() == "write" && other.value == without))
            .then(|| (change.clone(), read.clone(), without))
    })
}

fn drop_write(mutant: &mut Mutant<'_>) -> Option<()> {
    let (change, _, without) = seen_write(mutant)?;
    mutant.edit_results(|_, key, result| match result {
        _ if result.is_array() && *key == change.key => remove(result, |element| *element == change.value),
        _ if *key == change.key && *result == change.value => result.clone_from(&without),
        _ => {}
    });
    Some(())
}

fn stale_read(mutant: &mut Mutant<'_>) -> Option<()> {
    let (_, read, without) = seen_write(mutant)?;
    mutant.history.operations.iter_mut().find(|operation| **operation == read)?.value = without;
    Some(())
}

/// Returns the start of a transaction, and a key and list that it has read without appending to that key.
fn pure_read(
    mutant: &mut Mutant<'_>,
    fits: impl Fn(u64, &IValue, &[IValue]) -> bool,
) -> Option<(u64, IValue, Vec<IValue>)> {
    let mut reads = Vec::new();
    for transaction in mutant.all("txn") {
        let steps = transaction.value.as_array().unwrap();
        let is_pure = |read: &&IValue| steps.iter().all(|step| step[0] == "r".into() || step[1] != read[1]);
        let lists = steps.iter().filter(is_pure).filter_map(|read| Some((&read[1], read[2].as_array()?)));
        let fitting = lists.filter(|(key, list)| fits(transaction.start_us, key, list));
        reads.extend(fitting.map(|(key, list)| (transaction.start_us, key.clone(), list.to_vec())));
    }
    mutant.pick(reads)
}

/// The first element of a list is gone after a transaction has read it with its successor, which still shows in a later one.
fn drop_append(mutant: &mut Mutant<'_>) -> Option<()> {
    let stopped_us = mutant.history.stopped_us;
    let (read_us, lost_key, list) =
        pure_read(mutant, |start_us, _, list| start_us < stopped_us && list.len() > 1)?;
    mutant.edit_results(|start_us, key, result| {
        if start_us > read_us && *key == lost_key {
            remove(result, |element| *element == list[0]);
        }
    });
    Some(())
}

fn stale_transaction(mutant: &mut Mutant<'_>) -> Option<()> {
    let ends: HashMap<(IValue, IValue), u64> =
        mutant.stored().into_iter().map(|(key, element, end_us)| ((key, element), end_us)).collect();
    let was_committed = |start_us: u64, key: &IValue, list: &[IValue]| {
        list.last()
            .and_then(|last| ends.get(&(key.clone(), last.clone())))
            .is_some_and(|end_us| *end_us < start_us)
    };
    let (read_us, stale_key, list) = pure_read(mutant, was_committed)?;
    mutant.edit_results(|start_us, key, result| {
        if start_us == read_us && *key == stale_key {
            remove(result, |element| Some(element) == list.last());
        }
    });
    Some(())
}

/// The message is gone from the start, or only after its consumers have had it.
fn drop_message(mutant: &mut Mutant<'_>) -> Option<()> {
    let send = mutant.pick(mutant.all("send"))?;
    let since_us = if mutant.random.one_in(2) { 0 } else { mutant.history.stopped_us };
    mutant.edit_results(|start_us, key, result| {
        if start_us >= since_us && *key == send.key {
            remove(result, |message| *message == send.value);
        }
    });
    Some(())
}

/// The consumer gets nothing from some poll on that has an acknowledged message of the run.
fn stop_consumer(mutant: &mut Mutant<'_>) -> Option<()> {
    let stopped_us = mutant.history.stopped_us;
    let sent: HashSet<IValue> = mutant
        .stored()
        .into_iter()
        .filter(|(.., end_us)| *end_us < stopped_us)
        .map(|(_, value, _)| value)
        .collect();
    let polls = mutant.all("poll");
    let follows_another = |poll: &&Operation| {
        polls.iter().any(|other| other.process == poll.process && other.start_us < poll.start_us)
    };
    let has_message = |poll: &&Operation| {
        poll.value.as_array().unwrap().iter().any(|entry| entry.is_array() && sent.contains(&entry[1]))
    };
    let of_run = polls.iter().filter(|poll| poll.start_us < stopped_us);
    let last = mutant.pick(of_run.filter(has_message).filter(follows_another).collect())?;
    let is_later = |poll: &Operation| {
        (poll.workload, poll.process, &poll.f) == (last.workload, last.process, &last.f)
            && poll.start_us >= last.start_us
    };
    mutant.history.operations.retain(|operation| !is_later(operation));
    Some(())
}

/// Each power cut erases all data.
fn forget_in_outages(mutant: &mut Mutant<'_>) -> Option<()> {
    let outages =
        mutant.history.faults.iter().filter(|fault| fault.parts.iter().any(|part| part.is_outage()));
    let cuts_us = Vec::from_iter(outages.map(|fault| fault.in_effect_us()));
    let mut lost: Vec<(u64, HashSet<(IValue, IValue)>)> = Vec::new();
    for cut_us in cuts_us {
        let before = mutant.stored().into_iter().filter(|(.., end_us)| *end_us < cut_us);
        lost.push((cut_us, before.map(|(key, value, _)| (key, value)).collect()));
    }
    mutant.edit_results(|start_us, key, result| {
        if let Some((_, lost)) = lost.iter().rfind(|(cut_us, _)| *cut_us < start_us) {
            remove(result, |value| lost.contains(&(key.clone(), value.clone())));
        }
    });
    lost.first().map(drop)
}

/// A node times out on everything from some time during the faults on.
fn stop_node(mutant: &mut Mutant<'_>) -> Option<()> {
    let own = mutant.history.served_operations_of(mutant.workload);
    let during_faults =
        own.filter(|operation| operation.node.is_some() && operation.start_us < mutant.history.healed_us);
    let first = mutant.pick(during_faults.cloned().collect())?;
    let is_later =
        |operation: &&mut Operation| operation.node == first.node && operation.end_us >= first.end_us;
    for operation in mutant.history.operations.iter_mut().filter(is_later) {
        (operation.outcome, operation.error) = (Outcome::Info, Some("timed out".to_owned()));
        operation.extra.clear();
    }
    Some(())
}

/// A service crashes at the start or the end of a fault, and may first log what that fault causes.
fn crash(mutant: &mut Mutant<'_>) -> Option<()> {
    let (status, report) = mutant.pick(vec![
        ("signal 11", ""),
        ("signal 9 (out of memory)", ""),
        ("signal 6", "db: log.c:7: flush: Assertion `length > 0' failed."),
        ("exit 2", "panic: runtime error: invalid memory address or nil pointer dereference"),
        (
            "exit 101",
            "thread 'main' panicked at src/log.rs:7:5:\ncalled `Option::unwrap()` on a `None` value",
        ),
        ("exit 1", "Exception in thread \"main\" java.lang.NullPointerException"),
        (
            "exit 1",
            "Traceback (most recent call last):\n  File \"db.py\", line 7, in flush\nZeroDivisionError",
        ),
    ])?;
    let exit =
        exit_with_output(status, &format!("no space left on device, I/O error, connection reset\n{report}"));
    let moments = mutant.history.faults.iter().flat_map(|fault| {
        let node = fault.parts.first().and_then(|part| part.node()).map_or("node1", |node| node.as_str());
        [fault.in_effect_us() + 1000, fault.end_us].map(|time_us| (node.to_owned(), time_us))
    });
    let (node, time_us) =
        mutant.pick(moments.chain([("node1".to_owned(), mutant.history.healed_us)]).collect())?;
    let exits = &mut mutant.history.services.as_mut()?.exits;
    let service = exits.first().map_or("db".to_owned(), |other| other.service.clone());
    exits.push(Exit { node, service, time_us, ..exit });
    exits.sort_by_key(|exit| exit.time_us);
    Some(())
}

fn load(file: &Path) -> (Scenario, History) {
    let name = file.file_name().unwrap().to_str().unwrap().strip_suffix(".jsonl.gz").unwrap();
    let path = format!("{}/../../{}.yaml", env!("CARGO_MANIFEST_DIR"), name.replace('.', "/"));
    let lines = io::read_to_string(GzDecoder::new(fs::File::open(file).unwrap())).unwrap();
    let text = Parameters::default().substitute(&path, &fs::read_to_string(&path).unwrap()).unwrap();
    let scenario = Scenario::from_yaml(&path, &text).unwrap();
    (scenario, History::from_lines(name, &lines).unwrap())
}

#[test]
fn no_mutant_of_a_passing_history_passes() {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut survivors = Vec::new();
    // The checks that are alone in catching some mutant, and whether some mutant is caught only for a lack of evidence.
    let (mut needed, mut needs_evidence) = (HashSet::<&str>::new(), false);
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/checks/tests/histories")).unwrap() {
        let file = entry.unwrap().path();
        let (scenario, history) = load(&file);
        let objections = |history: &History| {
            Vec::from_iter(judge(&scenario, history).into_iter().filter(|one| one.verdict != Verdict::Passed))
        };
        assert_eq!(objections(&history).first().map(|finding| &finding.summary), None, "{}", file.display());
        for (workload, own) in scenario.workload.iter().enumerate() {
            let promised =
                DEFECTS.iter().filter(|(.., promise)| promise(&scenario.checks) || promise(&own.checks));
            for (defect, plant, _) in promised {
                for seed in 0..SEEDS {
                    let mut mutant =
                        Mutant { history: history.clone(), workload, random: &mut Random::new(seed) };
                    if plant(&mut mutant).is_none() {
                        continue;
                    }
                    *counts.entry(defect).or_default() += 1;
                    let found = objections(&mutant.history);
                    if found.is_empty() {
                        survivors
                            .push(format!("{}: workload {workload}, {defect}, seed {seed}", file.display()));
                    }
                    needed.extend(
                        CHECKS.iter().filter(|check| found.iter().all(|one| one.check.ends_with(**check))),
                    );
                    needs_evidence |= found.iter().all(|one| one.verdict == Verdict::Inconclusive);
                }
            }
        }
    }
    println!("{counts:#?}");
    assert!(survivors.is_empty(), "{survivors:#?}");
    assert_eq!(counts.len(), DEFECTS.len(), "each defect has a history");
    assert_eq!(needed, CHECKS.into(), "the mutants reveal each check that is broken");
    assert!(needs_evidence, "the mutants reveal checks that pass without evidence");
}
