//! Splits a test into parts that share an expensive fixture, such as a cluster with an engine. Each part is reported
//! separately, and later parts still run after a failure.
//!
//! The test runner (`cargo xtask test`) parses the printed lines and counts each part as a test.

use crate::skip::Skip;
use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Instant,
};

/// The prefix of a part's report line: `PART name: ok|FAIL|SKIP SECONDS: reason`.
pub const MARK: &str = "PART ";

/// The parts of one test.
#[derive(Debug)]
pub struct Parts {
    failed: Vec<String>,
    report: fn(String),
}

impl Default for Parts {
    fn default() -> Self {
        Self { failed: Vec::new(), report: |line| println!("{line}") }
    }
}

impl Parts {
    pub fn new() -> Self {
        Self::default()
    }

    /// Runs a part and reports the outcome. Returns the part's result, or `None` if it panicked. The shared state is
    /// not reset after a panic, so later parts see any incomplete changes.
    pub fn run<T>(&mut self, name: &str, part: impl FnOnce() -> T) -> Option<T> {
        let began = Instant::now();
        let outcome = catch_unwind(AssertUnwindSafe(part));
        let seconds = began.elapsed().as_secs_f64();
        match outcome {
            Ok(result) => {
                (self.report)(format!("{MARK}{name}: ok {seconds:.3}"));
                Some(result)
            }
            Err(panic) if panic.is::<Skip>() => {
                self.skip(name, *panic.downcast().expect("its type was checked"));
                None
            }
            Err(panic) => {
                (self.report)(format!("{MARK}{name}: FAIL {seconds:.3}: {}", reason(&*panic)));
                self.failed.push(name.to_owned());
                None
            }
        }
    }

    /// Reports that a part cannot run on this host.
    pub fn skip(&mut self, name: &str, reason: Skip) {
        (self.report)(format!("{MARK}{name}: SKIP 0: {}", serde_json::json!(reason)));
    }

    pub fn any_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Finishes the test, and panics if any part failed.
    #[track_caller]
    pub fn end(self) {
        assert!(self.failed.is_empty(), "failed: {}", self.failed.join(", "));
    }
}

/// Returns a panic's message as a single line.
fn reason(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("panicked");
    text.lines().map(str::trim).collect::<Vec<_>>().join(" / ").chars().take(300).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    #[test]
    fn the_parts_after_a_failed_one_run() {
        // Collect the lines instead of printing them, because the runner would parse them.
        static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());
        let mut parts = Parts { report: |line| LINES.lock().unwrap().push(line), ..Parts::new() };
        assert_eq!(parts.run("one", || 1), Some(1));
        assert_eq!(parts.run("two", || -> i32 { panic!("broken") }), None);
        assert!(parts.any_failed());
        assert_eq!(parts.run("three", || 3), Some(3));
        assert_eq!(parts.run("four", || -> i32 { std::panic::resume_unwind(Box::new(Skip::NotRoot)) }), None);
        let end = catch_unwind(|| parts.end()).unwrap_err();
        assert_eq!(reason(&*end), "failed: two");
        let lines = LINES
            .lock()
            .unwrap()
            .iter()
            .map(|l| l.replace(|c: char| c.is_ascii_digit(), "0"))
            .collect::<Vec<_>>();
        assert_eq!(
            lines,
            [
                "PART one: ok 0.000",
                "PART two: FAIL 0.000: broken",
                "PART three: ok 0.000",
                r#"PART four: SKIP 0: "NotRoot""#
            ]
        );
        Parts::new().end();
    }

    #[test]
    fn reasons_are_one_line() {
        let of = |f: fn()| reason(&*catch_unwind(f).unwrap_err());
        assert_eq!(of(|| panic!("{}\n  {}", 1, 2)), "1 / 2");
        assert_eq!(of(|| std::panic::panic_any(7)), "panicked");
        assert_eq!(of(|| panic!("{}", "ü".repeat(400))).chars().count(), 300);
    }
}
