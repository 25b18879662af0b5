//! Finds the report with which a program or its runtime announces a crash, in the last lines before an exit.

use regex::Regex;
use std::{ops::Range, sync::LazyLock};

/// The most lines of a report that are kept.
const MAX_FRAMES: usize = 14;
/// A traceback that more lines follow was only logged.
const MAX_LINES_AFTER_TRACEBACK: usize = 3;

fn pattern(alternatives: &[&str]) -> Regex {
    Regex::new(&alternatives.join("|")).expect("the patterns are valid")
}

/// The panics of Go and Rust. These count even if a pipeline hides the exit status.
static PANIC: LazyLock<Regex> = LazyLock::new(|| pattern(&["^panic: ", "^fatal error: ", " panicked at "]));
/// The first lines of other reports. A program can also print them and carry on, so they count only before a failure.
static UNCAUGHT: LazyLock<Regex> = LazyLock::new(|| {
    pattern(&[
        // Java
        r#"^Exception in thread ""#,
        r"^Terminating due to java\.",
        // C and C++
        r"Assertion .* failed",
        r"^Assertion failed: ",
        r"^terminate called ",
        r"ERROR: \w+Sanitizer",
        // Go, for a signal in C code
        r"^SIG(SEGV|ABRT|BUS|ILL|FPE): ",
        // Python, Node.js, .NET, Ruby, PHP and Erlang
        r"^Fatal Python error: ",
        r"^FATAL ERROR: .*out of memory",
        r"^Unhandled [eE]xception[.:]",
        r"^\S+:\d+:in [`'].*\([\w:]+\)$",
        r"Fatal error: +Uncaught ",
        r"^Crash dump is being written",
    ])
});
/// The lines after the first that belong to the message.
static CAUSE: LazyLock<Regex> =
    LazyLock::new(|| pattern(&["^Caused by: ", r"^\s+\[cause\]: ", r"^\s+what\(\): ", r"^\[signal "]));
/// A program's own explanation for an abort.
static LAST_WORDS: LazyLock<Regex> = LazyLock::new(|| pattern(&[r"(?i)\b(fatal|panic)\b"]));

/// How a program has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// With code 0, or by a signal from another process.
    Orderly,
    Error,
    Abort,
}

/// Indexes of lines.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Report {
    /// The lines that say what went wrong.
    pub message: Vec<usize>,
    /// The lines that show where, including the start of the message.
    pub frames: Range<usize>,
}

/// `lines` has the oldest line first.
pub(crate) fn find(lines: &[&str], ending: Ending) -> Option<Report> {
    let first = |pattern: &Regex| lines.iter().position(|line| pattern.is_match(line));
    if let Some(start) = first(&PANIC) {
        return Some(report_at(lines, start));
    }
    if ending == Ending::Orderly {
        return None;
    }
    let uncaught = first(&UNCAUGHT).map(|start| report_at(lines, start));
    python(lines).or_else(|| node_js(lines)).or(uncaught).or_else(|| {
        let start = lines.iter().rposition(|line| ending == Ending::Abort && LAST_WORDS.is_match(line))?;
        Some(report_at(lines, start))
    })
}

fn report_at(lines: &[&str], start: usize) -> Report {
    let mut message = vec![start];
    // Go's loggers log an entry with its fields, and then panic with only its text.
    if let Some(text) = lines[start].strip_prefix("panic: ")
        && start > 0
        && lines[start - 1].contains(text)
    {
        message.insert(0, start - 1);
    }
    // Rust's first line has only the place.
    let continues = |index: usize| index == start + 1 && lines[start].ends_with(':');
    let rest = (start + 1..lines.len()).filter(|index| continues(*index) || CAUSE.is_match(lines[*index]));
    message.extend(rest.take(MAX_FRAMES));
    Report { message, frames: start..lines.len().min(start + MAX_FRAMES) }
}

/// A traceback has the innermost frame last, and then the exception.
fn python(lines: &[&str]) -> Option<Report> {
    let start = lines.iter().rposition(|line| line.ends_with("Traceback (most recent call last):"))?;
    let is_frame = |line: &&&str| line.starts_with("  ");
    let end = (start + 1 + lines[start + 1..].iter().take_while(is_frame).count()).min(lines.len() - 1);
    if end + MAX_LINES_AFTER_TRACEBACK < lines.len() - 1 {
        return None;
    }
    let mut message = vec![end];
    // With `raise ... from`, the first exception is part of the reason. One that was only being handled is not.
    if start >= 4 && lines[start - 2].starts_with("The above exception was the direct cause") {
        message.push(start - 4);
    }
    Some(Report { message, frames: start.max((end + 1).saturating_sub(MAX_FRAMES))..end + 1 })
}

/// Node.js marks the place in the source, prints the error, and ends with its version.
fn node_js(lines: &[&str]) -> Option<Report> {
    let end = lines.iter().rposition(|line| line.starts_with("Node.js v"))?;
    let is_marker = |line: &&str| line.ends_with('^') && line.trim_start().bytes().all(|byte| byte == b'^');
    let marker = lines[..end].iter().rposition(is_marker)?;
    let start = (marker + 1..=end).find(|index| !lines[*index].is_empty())?;
    Some(report_at(&lines[..=end], start))
}
