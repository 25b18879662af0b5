//! Writes and reads a history as JSON lines: a header with the [`History`] except its operations, and then each
//! [`Operation`].

use super::{History, Operation, Outcome, SCHEMA, Services, numbers, operation::to_json};
use serde_json::{Map, Value};
use std::io::{self, Write};
use stead_core::SpecError;

/// A stored time is less than this, about 35 years, so that sums of times cannot overflow.
pub const MAX_TIME_US: u64 = 1 << 50;
/// The header's key for the number of operations, which shows that a file is complete.
const COUNT_KEY: &str = "operations";

#[derive(Debug, thiserror::Error)]
enum FormatError {
    #[error("not a history of `stead test`: {0}")]
    InvalidHeader(serde_json::Error),
    #[error("written by a newer Stead: upgrade Stead")]
    NewerSchema,
    #[error("a time is out of range")]
    TimeOutOfRange,
    /// Each line is parsed alone, so the parser's line number would mislead.
    #[error("{}", .0.to_string().replace(" at line 1 column ", " at column "))]
    InvalidOperation(serde_json::Error),
    #[error("the operation's times or workload are out of range")]
    OperationOutOfRange,
    #[error("the file should have {expected} operations, but has {actual}")]
    WrongCount { expected: Value, actual: usize },
}

struct Header {
    history: History,
    /// Null if the header has no count.
    count: Value,
}

impl History {
    pub fn write_lines(&self, output: &mut dyn Write) -> io::Result<()> {
        let mut header = serde_json::json!(self);
        header[COUNT_KEY] = self.operations.len().into();
        let mut lines = [header.to_string()].into_iter().chain(self.operations.iter().map(to_json));
        lines.try_for_each(|line| writeln!(output, "{}", numbers::restore(line)))
    }

    /// Parses the result of [`Self::write_lines`]. `file` is its name in errors.
    pub fn from_lines(file: &str, text: &str) -> Result<Self, SpecError> {
        let mut lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
        let (header_number, header) = lines.next().unwrap_or((1, ""));
        let Header { mut history, count } =
            parse_header(header).map_err(|error| error.at(file, header_number))?;
        for (number, line) in lines {
            let operation =
                parse_operation(line, history.workloads.len()).map_err(|error| error.at(file, number))?;
            history.operations.push(operation);
        }
        if count != history.operations.len() {
            let error = FormatError::WrongCount { expected: count, actual: history.operations.len() };
            return Err(error.at(file, header_number));
        }
        // The checks rely on this order, and another program may have written the file.
        history.operations.sort_by_start();
        history.faults.sort_by_key(|fault| fault.start_us);
        if let Some(services) = &mut history.services {
            services.exits.sort_by_key(|exit| exit.time_us);
        }
        Ok(history)
    }
}

impl FormatError {
    fn at(self, file: &str, line: u64) -> SpecError {
        SpecError {
            file: file.to_owned(),
            line: Some(line),
            column: None,
            key: None,
            message: self.to_string(),
            suggestion: None,
        }
    }
}

fn parse_header(line: &str) -> Result<Header, FormatError> {
    let mut keys: Map<String, Value> = serde_json::from_str(line).map_err(FormatError::InvalidHeader)?;
    // This comes first, because a newer schema may have keys that would be refused as unknown.
    let schema = keys.get("schema").and_then(Value::as_u64);
    if schema.is_some_and(|schema| schema != u64::from(SCHEMA)) {
        return Err(FormatError::NewerSchema);
    }
    let count = keys.remove(COUNT_KEY).unwrap_or_default();
    let history: History = serde_json::from_value(keys.into()).map_err(FormatError::InvalidHeader)?;
    if header_times(&history).any(|time| time >= MAX_TIME_US) {
        return Err(FormatError::TimeOutOfRange);
    }
    Ok(Header { history, count })
}

fn header_times(history: &History) -> impl Iterator<Item = u64> {
    let of_faults =
        history.faults.iter().flat_map(|fault| [fault.start_us, fault.in_effect_us(), fault.end_us]);
    let of_services = history.services.iter().flat_map(Services::times);
    let of_run = [history.start_us.unwrap_or_default(), history.healed_us, history.stopped_us];
    let of_spans = history.overloads.iter().chain(&history.idle).flat_map(|span| [span.start, span.end]);
    of_faults.chain(of_services).chain(of_run).chain(of_spans)
}

fn parse_operation(line: &str, workloads: usize) -> Result<Operation, FormatError> {
    let operation: Operation =
        serde_json::from_slice(&numbers::protect(line.as_bytes())).map_err(FormatError::InvalidOperation)?;
    let has_valid_times = match operation.end_us {
        Some(end_us) => (operation.start_us..MAX_TIME_US).contains(&end_us),
        None => operation.outcome == Outcome::Info && operation.start_us < MAX_TIME_US,
    };
    if !has_valid_times || operation.workload >= workloads {
        return Err(FormatError::OperationOutOfRange);
    }
    Ok(operation)
}
