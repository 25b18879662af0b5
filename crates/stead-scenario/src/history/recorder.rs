//! Pairs the lines that workloads print into operations.

use super::{History, MAX_BYTES, Operation, Outcome};
use serde::Deserialize;
use serde_json::Value;
use std::collections::HashMap;

/// The longest line of a workload. The final read of a large set is one line.
pub const MAX_LINE_BYTES: usize = 16 << 20;
const MAX_OPERATIONS: usize = 1_000_000;
/// The limit for all lines together. It leaves room for the keys that a stored operation adds.
const MAX_RECORDED_BYTES: usize = MAX_BYTES as usize / 2;
const MAX_F_BYTES: usize = 64;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    r#type: Type,
    #[serde(default)]
    process: u64,
    f: Option<String>,
    #[serde(default)]
    key: Value,
    #[serde(default)]
    value: Value,
    error: Option<String>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Type {
    Invoke,
    Ok,
    Fail,
    Info,
}

#[derive(Debug)]
pub struct Recorder {
    pub history: History,
    /// The index of the latest operation of each workload's process, until that operation ends.
    pending: HashMap<(usize, u64), usize>,
    last_us: u64,
    bytes: usize,
}

impl Recorder {
    pub fn new(history: History) -> Self {
        Self { history, pending: HashMap::new(), last_us: 0, bytes: 0 }
    }

    /// Records a line of JSON that arrived at `now_us`.
    pub fn record_line(&mut self, workload: usize, now_us: u64, text: &[u8]) -> Result<(), String> {
        let mut line: Line = serde_json::from_slice(text).map_err(|e| e.to_string())?;
        [&mut line.key, &mut line.value].into_iter().for_each(normalise);
        self.bytes += text.len();
        if self.bytes > MAX_RECORDED_BYTES || self.history.operations.len() >= MAX_OPERATIONS {
            return Err(format!(
                "a run has at most {MAX_OPERATIONS} operations and {} MiB",
                MAX_RECORDED_BYTES >> 20
            ));
        }
        self.last_us = now_us.max(self.last_us + 1);
        match line.r#type {
            Type::Invoke => self.start(workload, line),
            Type::Ok => self.end(workload, Outcome::Ok, line),
            Type::Fail => self.end(workload, Outcome::Fail, line),
            Type::Info => self.end(workload, Outcome::Info, line),
        }
    }

    fn start(&mut self, workload: usize, Line { process, f, key, value, .. }: Line) -> Result<(), String> {
        let is_word = |f: &String| {
            f.len() <= MAX_F_BYTES
                && f.starts_with(|c: char| c.is_ascii_alphabetic())
                && f.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        };
        let f = f.filter(is_word).ok_or("`invoke` needs `f`, a word such as \"read\"")?;
        let operations = &mut self.history.operations;
        if self.pending.insert((workload, process), operations.len()).is_some() {
            return Err(format!(
                "process {process} has not ended its last operation; give each thread its own number"
            ));
        }
        let (outcome, start_us) = (Outcome::Info, self.last_us);
        operations.push(Operation {
            workload,
            process,
            f,
            key,
            value,
            outcome,
            error: None,
            start_us,
            end_us: None,
        });
        Ok(())
    }

    fn end(&mut self, workload: usize, outcome: Outcome, line: Line) -> Result<(), String> {
        let at = self.pending.remove(&(workload, line.process));
        let operation = at.and_then(|at| self.history.operations.get_mut(at));
        let operation = operation.ok_or_else(|| format!("process {} has invoked nothing", line.process))?;
        if line.f.is_some_and(|f| f != operation.f) || !line.key.is_null() && line.key != operation.key {
            return Err("`f` or `key` differs from that of the process's `invoke`".to_owned());
        }
        // What was written is known from the start, and what was read only now.
        let is_change = ["write", "add", "cas"].contains(&operation.f.as_str());
        if outcome == Outcome::Ok && !is_change && (operation.f == "read" || !line.value.is_null()) {
            operation.value = line.value;
        }
        (operation.outcome, operation.error, operation.end_us) = (outcome, line.error, Some(self.last_us));
        Ok(())
    }
}

/// Turns `7.0` into `7`, because languages differ in how they print a whole number.
fn normalise(value: &mut Value) {
    /// Larger floating-point numbers are not exact.
    const MAX_EXACT: f64 = (1u64 << 53) as f64;
    match value {
        Value::Array(items) => items.iter_mut().for_each(normalise),
        Value::Object(entries) => entries.values_mut().for_each(normalise),
        Value::Number(number) if number.is_f64() => {
            if let Some(whole) = number.as_f64().filter(|n| n.fract() == 0.0 && n.abs() <= MAX_EXACT) {
                *value = (whole as i64).into();
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_cannot_be_paired_are_refused() {
        let invoke = r#"{"type":"invoke","f":"read"}"#;
        for (lines, reason) in [
            (&[r#"{"type":"ok"}"#][..], "invoked nothing"),
            (&[invoke, invoke], "has not ended"),
            (&[invoke, r#"{"type":"ok","f":"write"}"#], "differs"),
            (&[r#"{"type":"invoke","f":"a b"}"#], "a word"),
            (&[r#"{"type":"invoke","f":"read","val":1}"#], "unknown field"),
        ] {
            let mut recorder = Recorder::new(History::new(1, vec![String::new()]));
            let result = lines.iter().try_for_each(|line| recorder.record_line(0, 0, line.as_bytes()));
            assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{lines:?}: {result:?}");
        }
    }
}
