//! Finds the reason for a component's exit in its log.

use std::{
    fs::File,
    io::{Read as _, Seek as _, SeekFrom},
    ops::RangeInclusive,
    path::Path,
};

/// How much of a log is searched. A Go program prints the stacks of all goroutines after a fatal error.
const TAIL_BYTES: u64 = 512 << 10;
/// Maximum length of a reported error, in characters.
const MAX_ERROR: usize = 600;
/// How fatal errors start, and what they contain, in klog, zap, logrus, Cobra and the Go runtime.
const FATAL_PREFIXES: [&str; 6] = [
    "Error: ",
    "panic: ",
    "fatal error: ",
    "flag provided but not defined",
    "invalid value ",
    "invalid boolean ",
];
const FATAL_MARKERS: [&str; 4] =
    ["\"command failed\"", "\"level\":\"fatal\"", "\"level\":\"panic\"", "level=fatal"];

/// Returns the end of a log, or nothing if it cannot be read. Blocks on I/O.
pub fn tail(path: &Path) -> String {
    let mut bytes = Vec::new();
    if let Ok(mut file) = File::open(path) {
        let start = file.metadata().map_or(0, |m| m.len().saturating_sub(TAIL_BYTES));
        let _ = file.seek(SeekFrom::Start(start)).and_then(|_| file.take(TAIL_BYTES).read_to_end(&mut bytes));
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the error of the service's run that covers `run_ms` of the node's uptime.
pub fn service_error(log: &str, run_ms: RangeInclusive<u64>) -> Option<String> {
    let stamped = log.lines().rev().filter_map(|line| {
        let (ms, text) = line.split_once(" +")?.1.split_once(' ')?;
        Some((ms.parse::<u64>().ok()?, text))
    });
    let run = stamped.skip_while(|(ms, _)| ms > run_ms.end()).take_while(|(ms, _)| run_ms.contains(ms));
    find_error(run.map(|(_, text)| text).filter(|text| !text.starts_with("stead-node: ")))
}

/// Returns the error in a container's log, whose lines have the CRI format `TIME STREAM TAG TEXT`.
pub fn container_error(log: &str) -> Option<String> {
    find_error(log.lines().rev().filter_map(|line| line.splitn(4, ' ').nth(3)))
}

/// Joins an exit status and the error from the log.
pub fn describe(status: &str, error: Option<String>) -> String {
    error.map_or_else(|| status.to_owned(), |error| format!("{error} ({status})"))
}

/// Returns the last fatal error, or else the last line.
fn find_error<'a>(newest_first: impl Iterator<Item = &'a str>) -> Option<String> {
    let lines: Vec<&str> = newest_first.filter(|line| !line.trim().is_empty()).collect();
    let is_fatal = |line: &&str| {
        klog(line).is_some_and(|(severity, _)| severity == 'F')
            || FATAL_PREFIXES.iter().any(|prefix| line.starts_with(prefix))
            || FATAL_MARKERS.iter().any(|marker| line.contains(marker))
    };
    let at = lines.iter().position(is_fatal).unwrap_or(0);
    let line = lines.get(at)?;
    let mut text = klog(line).map_or(*line, |(_, message)| message).trim().to_owned();
    // klog prints a value with several lines between `<` and `>`.
    if text.ends_with("=<") {
        text.pop();
        let value =
            lines[..at].iter().rev().map(|line| line.trim()).take_while(|line| !line.starts_with('>'));
        text += &value.collect::<Vec<_>>().join(" ");
    }
    let text = text.trim_start_matches("\"command failed\" err=").trim_start_matches("Error: ");
    let text = serde_json::from_str::<String>(text).unwrap_or_else(|_| text.to_owned());
    Some(text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_ERROR).collect())
}

/// Splits a klog line, `E0102 15:04:05.000000 1 file.go:7] message`, into its severity and message.
fn klog(line: &str) -> Option<(char, &str)> {
    let severity = line.chars().next().filter(|c| "IWEF".contains(*c))?;
    line.get(1..5)?.parse::<u16>().ok()?;
    Some((severity, line.split_once("] ")?.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fatal_line_is_found_among_other_output() {
        let failed = "E0102 15:04:05.000000 7 run.go:72] \"command failed\" err=";
        for (log, error) in [
            (format!("I0102 1 a.go:1] starting\n{failed}\"no \\\"x\\\"\"\nI0102 1 a.go:2] done"), "no \"x\""),
            (format!("{failed}<\n\tbad policy:\n\tline 2\n >"), "bad policy: line 2"),
            ("Error: unknown flag: --x\nUsage:\n  kubelet [flags]".into(), "unknown flag: --x"),
            ("flag provided but not defined: -x\nUsage:".into(), "flag provided but not defined: -x"),
            ("panic: nil map\n\ngoroutine 1 [running]:\nmain.main()".into(), "panic: nil map"),
            ("starting\ncontainerd: failed to load TOML\n".into(), "containerd: failed to load TOML"),
        ] {
            assert_eq!(find_error(log.lines().rev()).as_deref(), Some(error));
        }
        assert_eq!(container_error("2026-01-02T03:04:05Z stderr F Error: no\n").as_deref(), Some("no"));
    }

    #[test]
    fn other_runs_are_ignored() {
        let log = "T +10 Error: earlier\nT +20 serving\nT +30 stead-node: signal KILL\nT +200 Error: later\n";
        assert_eq!(service_error(log, 15..=35).as_deref(), Some("serving"));
        assert_eq!(service_error(log, 25..=35), None);
    }
}
