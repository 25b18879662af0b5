//! Exports a history in the form that Jepsen's checkers read.

use super::{History, Operation, Outcome};
use serde_json::Value;
use std::collections::HashMap;

struct Event {
    time_us: u64,
    /// The entries of the EDN map, except `:index` and `:time`.
    entries: String,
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
    /// Returns one EDN map for each event. The value of an operation with a key is `[key value]`.
    pub fn to_edn(&self) -> String {
        let mut events = Vec::new();
        let mut processes = Processes::default();
        for operation in &self.operations {
            let process = processes.number(operation);
            let invoked = if operation.is_read() { &Value::Null } else { &operation.value };
            events.push(Event {
                time_us: operation.start_us,
                entries: entries(process, "invoke", operation, invoked),
            });
            if let Some(time_us) = operation.end_us {
                let entries = entries(process, operation.outcome.name(), operation, &operation.value);
                events.push(Event { time_us, entries });
            }
        }
        for fault in &self.faults {
            let description = Value::from(fault.description.as_str());
            for (time_us, f) in [(fault.start_us, "start"), (fault.end_us, "stop")] {
                let entries = format!(":process :nemesis, :type :info, :f :{f}, :value {description}");
                events.push(Event { time_us, entries });
            }
        }
        events.sort_by_key(|event| event.time_us);

        let mut text = String::new();
        for (index, Event { time_us, entries }) in events.iter().enumerate() {
            let time_ns = time_us * 1000;
            text += &format!("{{:index {index}, :time {time_ns}, {entries}}}\n");
        }
        super::numbers::restore(text)
    }
}

fn entries(process: u64, kind: &str, operation: &Operation, value: &Value) -> String {
    format!(":process {process}, :type :{kind}, :f :{}, :value {}", operation.f, argument(operation, value))
}

fn argument(operation: &Operation, value: &Value) -> String {
    match value {
        Value::Array(steps) if operation.f == "txn" => vector(steps.iter().map(transaction_step)),
        _ if operation.key.is_null() => edn(value),
        _ => vector([edn(&operation.key), edn(value)]),
    }
}

/// Elle's steps start with a keyword, as in `[:append 1 2]`.
fn transaction_step(step: &Value) -> String {
    match step.as_array().map(Vec::as_slice) {
        Some([Value::String(f), arguments @ ..]) if ["r", "w", "append"].contains(&f.as_str()) => {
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
fn edn(value: &Value) -> String {
    match value {
        Value::Null => "nil".to_owned(),
        Value::Array(items) => vector(items.iter().map(edn)),
        Value::Object(entries) => {
            let entries =
                entries.iter().map(|(key, value)| format!("{} {}", Value::from(key.as_str()), edn(value)));
            format!("{{{}}}", Vec::from_iter(entries).join(", "))
        }
        scalar => scalar.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use crate::fixtures::history;

    #[test]
    fn a_process_is_not_used_after_an_unknown_outcome() {
        let edn = history(
            r#"0 invoke cas [1,2]; 0 info; 0 invoke read; 0 ok read "a"; 0 invoke txn [["r",1,null]]"#,
        )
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
