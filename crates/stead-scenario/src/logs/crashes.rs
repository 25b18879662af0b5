//! Finds the report with which a program or its runtime announces a crash, in the last lines before an exit.

use regex::Regex;
use std::{ops::Range, sync::LazyLock};

/// The most lines of a report that are kept.
const MAX_FRAMES: usize = 14;
/// A traceback that more lines follow was only logged. The limit leaves room for a long message and for exit handlers.
const MAX_LINES_AFTER_TRACEBACK: usize = 20;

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
        r"Assertion failure|Fatal Assertion|ASSERTION FAILED|FAILED \w*assert\(",
        r"^terminate called ",
        r"ERROR: \w+Sanitizer",
        // Go, for a signal in C code
        r"^SIG(SEGV|ABRT|BUS|ILL|FPE): ",
        // Rust, with a hook that logs the backtrace
        r"\b(core|std)::panicking::",
        // Python, Node.js, .NET, Ruby, PHP and Erlang
        r"^Fatal Python error: ",
        r"^FATAL ERROR: .*out of memory",
        r"^Unhandled [eE]xception[.:]",
        r"^\S+:\d+:in [`'].*\([\w:]+\)$",
        r"Fatal error: +Uncaught ",
        r"Kernel pid terminated|^Crash dump is being written",
    ])
});
/// The lines after the first that belong to the message.
static CAUSE: LazyLock<Regex> =
    LazyLock::new(|| pattern(&["^Caused by: ", r"^\s+\[cause\]: ", r"^\s+what\(\): ", r"^\[signal "]));
/// A program's own explanation for its end.
static LAST_WORDS: LazyLock<Regex> = LazyLock::new(|| pattern(&[r"(?i)\b(fatal|panic|aborting|uncaught)\b"]));
/// The first line of a program's own handler of SIGILL, SIGABRT, SIGBUS, SIGFPE or SIGSEGV, which may exit with any code.
static HANDLER: LazyLock<Regex> = LazyLock::new(|| {
    pattern(&[r"(?i)(got|crashed by|fatal) signal:? (4|6|7|8|11)\b", r"\*\*\* Caught signal \("])
});
/// A frame of Java or Node.js.
static MANAGED_FRAME: LazyLock<Regex> = LazyLock::new(|| pattern(&[r"^\s+at \S"]));
/// A frame as `backtrace_symbols` prints it.
static NATIVE_FRAME: LazyLock<Regex> = LazyLock::new(|| pattern(&[r"\[0x[0-9a-f]+\]$"]));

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
    let report = python(lines).or_else(|| node_js(lines)).or(uncaught).or_else(|| fatal_exception(lines));
    let mut report = report.or_else(|| abort(lines, ending))?;
    // Servers print advice between the message and the backtrace.
    let frame = (report.frames.start..lines.len()).find(|index| NATIVE_FRAME.is_match(lines[*index]));
    if let Some(start) = frame.filter(|index| !report.frames.contains(index)) {
        report.frames = start..lines.len().min(start + MAX_FRAMES);
    }
    Some(report)
}

/// Finds an exception that the program's own handler has logged, under a line that calls it fatal.
fn fatal_exception(lines: &[&str]) -> Option<Report> {
    let is_start = |three: &[&str]| {
        LAST_WORDS.is_match(three[0]) && !MANAGED_FRAME.is_match(three[1]) && MANAGED_FRAME.is_match(three[2])
    };
    let start = lines.windows(3).position(is_start)?;
    let mut report = report_at(lines, start + 1);
    report.message.insert(0, start);
    Some(report)
}

/// Finds the last words before an abort, or before the report of the program's own signal handler.
fn abort(lines: &[&str], ending: Ending) -> Option<Report> {
    let handler = lines.iter().position(|line| HANDLER.is_match(line));
    let end = handler.or((ending == Ending::Abort).then_some(lines.len()))?;
    let is_last_words = |line: &&str| LAST_WORDS.is_match(line);
    let Some(last) = lines[..end].iter().rposition(is_last_words) else {
        return handler.map(|start| report_at(lines, start));
    };
    let start = last - lines[..last].iter().copied().rev().take_while(is_last_words).take(MAX_FRAMES).count();
    Some(Report { message: (start..=last).chain(handler).collect(), ..report_at(lines, start) })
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
    // A group of exceptions ends with a rule.
    let mut message = vec![if lines[end].trim_start().starts_with("+--") { end - 1 } else { end }];
    // With `raise ... from`, the first exception is part of the reason. One that was only being handled is not.
    if start >= 4 && lines[start - 2].starts_with("The above exception was the direct cause") {
        message.push(start - 4);
    }
    Some(Report { message, frames: start.max((end + 1).saturating_sub(MAX_FRAMES))..end + 1 })
}

/// Node.js marks the place in the source, and prints the error. Since version 17, it ends with its version.
fn node_js(lines: &[&str]) -> Option<Report> {
    let version = lines.iter().rposition(|line| line.starts_with("Node.js v"));
    let end = version.or_else(|| lines.iter().rposition(|line| MANAGED_FRAME.is_match(line)))?;
    let is_marker = |line: &&str| line.ends_with('^') && line.trim_start().bytes().all(|byte| byte == b'^');
    let marker = lines[..end].iter().rposition(is_marker)?;
    let start = (marker + 1..=end).find(|index| !lines[*index].is_empty())?;
    Some(report_at(&lines[..=end], start))
}
