//! `isolation`: transactions that append to lists and read them show no anomaly that their level forbids.
//!
//! The crate `adya` infers the dependencies between the transactions, and searches them for cycles, as Elle does.

use super::{
    Check, Subject, Topic, counted,
    evidence::{self, Evidence, Survival, missing},
    finding::Judgement,
};
use crate::{
    file::{Checks, Isolation},
    history::{History, Operation, Outcome, restore_numbers, shown},
};
use adya::{
    Anomaly, Opts, Valid, Workload,
    history::{Id, Interner, Mop, Op, OpType, ReadValue, Scalar},
};
use foldhash::{HashMap, HashSet};
use ijson::{DestructuredRef, IValue};
use serde_json::Value;
use stead_core::text::excerpt;

const MAX_REASON_BYTES: usize = 500;
/// The most steps of a cycle that are shown.
const MAX_STEPS: usize = 20;

struct IsolationCheck {
    level: Isolation,
}

/// An operation with the `f` of `txn`. Its name in a report is T and its index among them.
struct Transaction<'a> {
    operation: &'a Operation,
    steps: Vec<Mop>,
}

pub(super) fn configure(checks: &Checks) -> Option<Box<dyn Check>> {
    Some(Box::new(IsolationCheck { level: checks.isolation? }))
}

impl Check for IsolationCheck {
    fn name(&self) -> &'static str {
        "isolation"
    }

    fn topic(&self) -> Topic {
        Topic::Data
    }

    fn is_irreversible(&self) -> bool {
        true
    }

    fn violation(&self, subject: &Subject<'_>) -> Option<Judgement> {
        let mut names = Interner::default();
        let transactions = match transactions(subject, &mut names) {
            Ok(transactions) => transactions,
            Err(reason) => return Some(Judgement::inconclusive(reason)),
        };
        if let Some(failure) = phantom(&transactions, &names) {
            return Some(failure);
        }
        let model = model_name(self.level);
        let options =
            Opts { models: vec![model.to_owned()], timeout: subject.scenario.timeout(), ..Opts::default() };
        let report = adya::check(
            &adya::History::from_ops(events(&transactions), names),
            Workload::ListAppend,
            &options,
        );
        let mut anomalies = report.anomalies.values().flatten();
        if report.valid == Valid::False {
            let forbidden = adya::model::prohibited_by(&[model]);
            let violations: Vec<&Anomaly> =
                anomalies.filter(|anomaly| forbidden.contains(&anomaly.kind)).collect();
            return Some(match clearest(&violations) {
                Some(anomaly) => explain(subject.history, &transactions, anomaly, violations.len()),
                None => {
                    Judgement::failed(format!("the transactions are not {model}"), subject.history.stopped_us)
                }
            });
        }
        // `adya` also has no verdict for transactions without any dependency, which lack evidence.
        let is_undecided =
            report.valid == Valid::Unknown && transactions.iter().any(Transaction::reads_from_another);
        missing_append(&transactions).or(is_undecided
            .then(|| Judgement::inconclusive(anomalies.next().map_or("", |anomaly| &anomaly.explanation))))
    }

    fn evidence(&self, subject: &Subject<'_>) -> Evidence {
        let mut committed = transactions(subject, &mut Interner::default()).unwrap_or_default();
        committed.retain(Transaction::is_committed);
        if !committed.iter().any(Transaction::reads_from_another) {
            return missing(
                "no committed `txn` read an element of another one",
                "make transactions share keys",
            );
        }
        let step = "after SIGTERM, read the lists that earlier transactions have appended to";
        evidence::require_data(subject, &survivals(&committed), step)?;
        let committed = counted(committed.len(), "committed transaction");
        Ok(format!("{committed} show no anomaly that {} forbids", model_name(self.level)))
    }
}

/// Returns the longest survival that each of these committed transactions shows.
fn survivals(committed: &[Transaction<'_>]) -> Vec<Survival> {
    let appends =
        committed.iter().flat_map(|writer| writer.appends().map(|append| (append, writer.operation.end_us)));
    let committed_us: HashMap<(Id, Id), Option<u64>> = appends.collect();
    let survival = |reader: &Transaction<'_>| {
        let written_us = reader.elements_read().filter_map(|read| *committed_us.get(&read)?).min()?;
        Some(Survival { written_us, read_us: reader.operation.start_us })
    };
    committed.iter().filter_map(survival).collect()
}

/// Returns `adya`'s name for a level.
fn model_name(level: Isolation) -> &'static str {
    match level {
        Isolation::ReadCommitted => "read-committed",
        Isolation::SnapshotIsolation => "snapshot-isolation",
        Isolation::Serializable => "serializable",
        Isolation::StrictSerializable => "strict-serializable",
    }
}

/// Prefers an anomaly that names its transactions, and among those a short cycle, which is the easiest to follow.
fn clearest<'a>(anomalies: &[&'a Anomaly]) -> Option<&'a Anomaly> {
    anomalies.iter().copied().min_by_key(|anomaly| {
        let lacks_example = anomaly.kind.ends_with("exists");
        (lacks_example, anomaly.ops.is_empty(), anomaly.ops.len())
    })
}

impl Transaction<'_> {
    fn is_committed(&self) -> bool {
        self.operation.outcome == Outcome::Ok
    }

    /// Returns each key with an element.
    fn appends(&self) -> impl Iterator<Item = (Id, Id)> {
        self.steps.iter().filter_map(|step| match step {
            Mop::Append { key, value } => Some((*key, *value)),
            Mop::Read { .. } | Mop::Write { .. } => None,
        })
    }

    fn reads_from_another(&self) -> bool {
        let appended: HashSet<(Id, Id)> = self.appends().collect();
        self.elements_read().any(|read| !appended.contains(&read))
    }

    fn elements_read(&self) -> impl Iterator<Item = (Id, Id)> {
        let lists = self.steps.iter().filter_map(|step| match step {
            Mop::Read { key, value: ReadValue::List(elements) } => Some((key, elements)),
            _ => None,
        });
        lists.flat_map(|(key, elements)| elements.iter().map(|element| (*key, *element)))
    }
}

/// Returns the reason if the transactions cannot be judged.
fn transactions<'a>(
    Subject { history, workloads, .. }: &Subject<'a>,
    names: &mut Interner,
) -> Result<Vec<Transaction<'a>>, String> {
    let mut transactions: Vec<Transaction<'a>> = Vec::new();
    let mut appended = HashSet::default();
    for operation in history
        .operations
        .iter()
        .filter(|operation| operation.f.as_str() == "txn" && workloads.contains(&operation.workload))
    {
        if transactions.first().is_some_and(|first| first.operation.workload != operation.workload) {
            return Err(
                "two workloads have transactions; use the threads of one program, or set the check in each"
                    .to_owned(),
            );
        }
        let steps = operation
            .value
            .as_array()
            .and_then(|steps| steps.iter().map(|step| parse_step(step, operation.outcome, names)).collect());
        let steps = steps.ok_or_else(|| {
            format!(r#"a `txn` must be a list of ["append", KEY, ELEMENT] and ["r", KEY, LIST]: {operation}"#)
        })?;
        let transaction = Transaction { operation, steps };
        if !transaction.appends().all(|append| appended.insert(append)) {
            return Err(format!("an element is appended to its key twice: {operation}"));
        }
        transactions.push(transaction);
    }
    Ok(transactions)
}

fn parse_step(step: &IValue, outcome: Outcome, names: &mut Interner) -> Option<Mop> {
    let [f, key, value] = step.as_array()?.as_slice() else { return None };
    let key = intern(key, names)?;
    match (f.as_string()?.as_str(), value.destructure_ref()) {
        ("append", _) => Some(Mop::Append { key, value: intern(value, names)? }),
        // Only a committed transaction has results.
        ("r", _) if outcome != Outcome::Ok => Some(Mop::Read { key, value: ReadValue::Nil }),
        ("r", DestructuredRef::Null) => Some(Mop::Read { key, value: ReadValue::List(Vec::new()) }),
        ("r", DestructuredRef::Array(elements)) => {
            let list = elements.iter().map(|element| intern(element, names)).collect::<Option<_>>()?;
            Some(Mop::Read { key, value: ReadValue::List(list) })
        }
        _ => None,
    }
}

/// Returns `None` unless the value is a string or an integer.
fn intern(value: &IValue, names: &mut Interner) -> Option<Id> {
    let scalar = match (value.as_string(), value.to_i64()) {
        (Some(text), _) => Scalar::Str(text.to_string()),
        (_, Some(number)) => Scalar::Int(number),
        _ => Scalar::Str(format!("\0#{}", value.to_u64()?)),
    };
    Some(names.intern(scalar))
}

/// Finds an element that was read before any transaction had started to append it. `adya` does not look for that.
fn phantom(transactions: &[Transaction<'_>], names: &Interner) -> Option<Judgement> {
    let appends = transactions
        .iter()
        .flat_map(|transaction| transaction.appends().map(|append| (append, transaction.operation.start_us)));
    let started_us: HashMap<(Id, Id), u64> = appends.collect();
    transactions.iter().find_map(|transaction| {
        let reader = transaction.operation;
        let (key, element) = transaction
            .elements_read()
            .find(|read| started_us.get(read).is_none_or(|start_us| Some(*start_us) > reader.end_us))?;
        let summary = format!(
            "a transaction read {} in key {}, which nothing had appended",
            names.get(element),
            names.get(key)
        );
        Some(Judgement::failed(quote(&summary), reader.start_us).blaming(reader, []))
    })
}

/// Finds a list that lacks an earlier append of its reader, or has only the later appends of another transaction. `adya`
/// allows both at `read-committed`.
fn missing_append(transactions: &[Transaction<'_>]) -> Option<Judgement> {
    let predecessors = Predecessors::of(transactions);
    transactions.iter().find_map(|Transaction { operation, steps }| {
        let summary = incomplete_read(steps, &predecessors)?;
        Some(Judgement::failed(summary, operation.start_us).blaming(operation, []))
    })
}

/// Describes the first read of one transaction that lacks an append.
fn incomplete_read(steps: &[Mop], predecessors: &Predecessors) -> Option<&'static str> {
    let mut last_appends: HashMap<Id, Id> = HashMap::default();
    for step in steps {
        match step {
            Mop::Append { key, value } => {
                last_appends.insert(*key, *value);
            }
            Mop::Read { key, value: ReadValue::List(list) } => {
                if last_appends.get(key).is_some_and(|element| list.last() != Some(element)) {
                    return Some("internal: a transaction read a list that does not end with its own append");
                }
                if predecessors.is_torn(*key, list) {
                    return Some(
                        "a transaction read only some of the appends that one transaction made to a key",
                    );
                }
            }
            Mop::Read { .. } | Mop::Write { .. } => {}
        }
    }
    None
}

/// For each key and element, the element that the same transaction appended to that key before it.
struct Predecessors(HashMap<(Id, Id), Id>);

impl Predecessors {
    fn of(transactions: &[Transaction<'_>]) -> Self {
        let mut predecessors = HashMap::default();
        for transaction in transactions {
            let mut last_appends: HashMap<Id, Id> = HashMap::default();
            for (key, element) in transaction.appends() {
                if let Some(previous) = last_appends.insert(key, element) {
                    predecessors.insert((key, element), previous);
                }
            }
        }
        Self(predecessors)
    }

    /// Returns whether an element of the list does not directly follow its predecessor.
    fn is_torn(&self, key: Id, list: &[Id]) -> bool {
        let mut previous = None;
        for &element in list {
            if let Some(&expected) = self.0.get(&(key, element))
                && previous != Some(expected)
            {
                return true;
            }
            previous = Some(element);
        }
        false
    }
}

/// Returns the starts and ends in their order. Each transaction has its own process, because no level is about sessions.
fn events(transactions: &[Transaction<'_>]) -> Vec<Op> {
    let mut events = Vec::new();
    for (index, Transaction { operation, steps }) in transactions.iter().enumerate() {
        let event = |kind| Op {
            index: index as u64,
            kind,
            process: Some(index as i64),
            value: steps.clone(),
            time: None,
        };
        let kind = match operation.outcome {
            Outcome::Ok => OpType::Ok,
            Outcome::Fail => OpType::Fail,
            Outcome::Info => OpType::Info,
        };
        events.push((operation.start_us, event(OpType::Invoke)));
        events.push((operation.end_us.unwrap_or(u64::MAX), event(kind)));
    }
    // An end precedes a start only if it is strictly earlier.
    events.sort_by_key(|(time_us, event)| (*time_us, event.kind != OpType::Invoke));
    events.into_iter().map(|(_, event)| event).collect()
}

fn explain(
    history: &History,
    transactions: &[Transaction<'_>],
    anomaly: &Anomaly,
    total: usize,
) -> Judgement {
    let involved: Vec<(u64, &Operation)> = anomaly
        .ops
        .iter()
        .filter_map(|index| Some((*index, transactions.get(*index as usize)?.operation)))
        .take(MAX_STEPS)
        .collect();
    let mut summary = match anomaly.detail["steps"].as_array() {
        None => format!("{}: {}", anomaly.kind, quote(&anomaly.explanation)),
        Some(steps) => {
            let lines: String = steps.iter().take(MAX_STEPS).map(describe_dependency).collect();
            format!("{}: {} form a cycle{lines}", anomaly.kind, counted(steps.len(), "transaction"))
        }
    };
    for (index, operation) in &involved {
        summary += &format!(
            "\nT{index} started at {:.2} s: {}",
            history.seconds(operation.start_us),
            shown(&operation.value)
        );
    }
    if total > 1 {
        summary += &format!("\nthe run has {total} anomalies");
    }
    let moment_us =
        involved.iter().map(|(_, operation)| operation.start_us).max().unwrap_or(history.stopped_us);
    Judgement::failed(summary, moment_us).showing(involved.into_iter().map(|(_, operation)| operation))
}

/// Shortens a text that has interned values, and shows the large integers among them as numbers.
fn quote(text: &str) -> String {
    excerpt(&restore_numbers(text.to_owned()), MAX_REASON_BYTES)
}

/// Describes one step of a cycle, from the JSON in which `adya` reports it.
fn describe_dependency(step: &Value) -> String {
    let reason = match step["rel"].as_str() {
        Some("realtime") => "it ended before the other started",
        _ => step["why"].as_str().unwrap_or_default(),
    };
    let reason = quote(reason);
    format!("\nT{} comes before T{}, because {reason}", step["from"], step["to"])
}
