//! Exports a history in the form that Jepsen's checkers read.

use super::{History, InjectedFault, NULL, Operation, Outcome, numbers, operation::to_json};
use ijson::{DestructuredRef, IValue};
use std::{
    collections::HashMap,
    io::{self, Write},
};

/// The numbers are those of [`Processes`].
enum Event<'a> {
    Start(&'a Operation, u64),
    End(&'a Operation, u64),
    /// With the value of `:f`.
    Fault(&'a InjectedFault, &'static str),
}

/// Gives the processes of all workloads numbers from one series.
#[derive(Default)]
struct Processes {
    /// By the workload and its own number for the process.
    numbers: HashMap<(usize, u64), u64>,
    next: u64,
}

impl Processes {
    fn number(&mut self, operation: &Operation) -> u64 {
        let client = (operation.workload, operation.process);
        let number = *self.numbers.entry(client).or_insert(self.next);
        if number == self.next {
            self.next += 1;
        }
        // In Jepsen, a process ends with an operation whose outcome is unknown.
        if operation.outcome == Outcome::Info {
            self.numbers.remove(&client);
        }
        number
    }
}

impl History {
    /// Writes one EDN map for each event. The value of an operation with a key is `[key value]`.
    pub fn write_edn(&self, output: &mut dyn Write) -> io::Result<()> {
        let mut events = Vec::new();
        let mut processes = Processes::default();
        for operation in self.operations.iter() {
            let process = processes.number(operation);
            events.push((operation.start_us, Event::Start(operation, process)));
            events.extend(operation.end_us.map(|end_us| (end_us, Event::End(operation, process))));
        }
        for fault in &self.faults {
            events.push((fault.start_us, Event::Fault(fault, "start")));
            events.push((fault.end_us, Event::Fault(fault, "stop")));
        }
        events.sort_by_key(|(time_us, _)| *time_us);
        events.iter().enumerate().try_for_each(|(index, (time_us, event))| {
            let entries = numbers::restore(event.entries());
            writeln!(output, "{{:index {index}, :time {}, {entries}}}", time_us * 1000)
        })
    }
}

impl Event<'_> {
    /// Returns the entries of the EDN map, except `:index` and `:time`.
    fn entries(&self) -> String {
        match *self {
            Self::Start(operation, process) => entries(
                process,
                "invoke",
                operation,
                if operation.is_read() { &NULL } else { &operation.value },
            ),
            Self::End(operation, process) => {
                entries(process, operation.outcome.name(), operation, &operation.value)
            }
            Self::Fault(fault, f) => {
                format!(":process :nemesis, :type :info, :f :{f}, :value {}", to_json(&fault.description))
            }
        }
    }
}

fn entries(process: u64, kind: &str, operation: &Operation, value: &IValue) -> String {
    format!(":process {process}, :type :{kind}, :f :{}, :value {}", operation.f, argument(operation, value))
}

fn argument(operation: &Operation, value: &IValue) -> String {
    match value.as_array() {
        Some(steps) if operation.f.as_str() == "txn" => vector(steps.iter().map(transaction_step)),
        _ if operation.key.is_null() => edn(value),
        _ => vector([edn(&operation.key), edn(value)]),
    }
}

/// Elle's steps start with a keyword, as in `[:append 1 2]`.
fn transaction_step(step: &IValue) -> String {
    match step.as_array().and_then(|items| Some((items.first()?.as_string()?, &items[1..]))) {
        Some((f, arguments)) if ["r", "w", "append"].contains(&f.as_str()) => {
            let mut items = vec![format!(":{f}")];
            items.extend(arguments.iter().map(edn));
            vector(items)
        }
        _ => edn(step),
    }
}

fn vector(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(" "))
}

/// JSON's scalars, except null, are also EDN.
fn edn(value: &IValue) -> String {
    match value.destructure_ref() {
        DestructuredRef::Null => "nil".to_owned(),
        DestructuredRef::Array(items) => vector(items.iter().map(edn)),
        DestructuredRef::Object(entries) => {
            let entries = entries.iter().map(|(key, value)| format!("{} {}", to_json(key), edn(value)));
            format!("{{{}}}", Vec::from_iter(entries).join(", "))
        }
        _ => to_json(value),
    }
}

#[cfg(test)]
mod tests {
    use crate::fixtures::history;

    #[test]
    fn a_process_is_not_used_after_an_unknown_outcome() {
        let edn = history(&[
            r#"{"type":"invoke","f":"cas","value":[1,2]}"#,
            r#"{"type":"info"}"#,
            r#"{"type":"invoke","f":"read"}"#,
            r#"{"type":"ok","value":"a"}"#,
            r#"{"type":"invoke","f":"txn","value":[["r",1,null]]}"#,
        ])
        .to_edn();
        assert_eq!(
            Vec::from_iter(edn.lines()),
            [
                "{:index 0, :time 1000000000, :process 0, :type :invoke, :f :cas, :value [1 2]}",
                "{:index 1, :time 2000000000, :process 0, :type :info, :f :cas, :value [1 2]}",
                "{:index 2, :time 3000000000, :process 1, :type :invoke, :f :read, :value nil}",
                "{:index 3, :time 4000000000, :process 1, :type :ok, :f :read, :value \"a\"}",
                "{:index 4, :time 5000000000, :process 1, :type :invoke, :f :txn, :value [[:r 1 nil]]}",
            ]
        );
    }
}
