//! Counts the distinct errors of a workload.

use crate::history::Operation;
use serde::Serialize;
use std::{cmp::Reverse, collections::HashMap};
use stead_core::text::excerpt;

const MAX_ERRORS: usize = 20;
const MAX_ERROR_BYTES: usize = 300;
/// A longer number is an ID, a port or a time. A shorter one may be a status code, which distinguishes errors.
const MAX_CODE_DIGITS: usize = 3;

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct ErrorCount {
    pub f: String,
    /// The text of the first of these errors. The others can differ in long numbers.
    pub error: String,
    pub count: usize,
    pub first_us: u64,
    pub last_us: u64,
}

/// Returns the most frequent errors first.
pub(super) fn count<'a>(operations: impl Iterator<Item = &'a Operation>) -> Vec<ErrorCount> {
    let mut counts: HashMap<(&str, String), ErrorCount> = HashMap::new();
    for operation in operations {
        let Some(time_us) = operation.error_us() else { continue };
        let text = operation.error.as_deref().unwrap_or(operation.outcome.name());
        let entry = counts.entry((&operation.f, without_long_numbers(text))).or_insert_with(|| ErrorCount {
            f: operation.f.to_string(),
            error: excerpt(text, MAX_ERROR_BYTES),
            count: 0,
            first_us: time_us,
            last_us: time_us,
        });
        entry.count += 1;
        entry.first_us = entry.first_us.min(time_us);
        entry.last_us = entry.last_us.max(time_us);
    }
    let mut counts: Vec<ErrorCount> = counts.into_values().collect();
    counts.sort_by_key(|error| (Reverse(error.count), error.first_us));
    counts.truncate(MAX_ERRORS);
    counts
}

fn without_long_numbers(text: &str) -> String {
    let runs = text.as_bytes().chunk_by(|byte, next| byte.is_ascii_digit() == next.is_ascii_digit());
    let kept = runs.filter(|run| !run[0].is_ascii_digit() || run.len() <= MAX_CODE_DIGITS);
    kept.map(String::from_utf8_lossy).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::history;

    #[test]
    fn errors_that_differ_only_in_long_numbers_are_counted_together() {
        let mut operations = history(&["0 invoke get; 0 fail"; 4].join(";")).operations;
        for (operation, text) in
            operations.iter_mut().zip(["status 500", "port 40001", "port 40002", "status 503"])
        {
            operation.error = Some(text.to_owned());
        }
        let counts =
            count(operations.iter()).into_iter().map(|error| format!("{} {}", error.count, error.error));
        assert_eq!(Vec::from_iter(counts), ["2 port 40001", "1 status 500", "1 status 503"]);
    }
}
