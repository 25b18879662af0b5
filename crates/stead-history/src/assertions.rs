//! The assertions that programs have written with Antithesis's SDKs, as JSON lines.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use stead_core::text::excerpt;

const MAX_ASSERTIONS: usize = 10_000;
const MAX_TEXT_BYTES: usize = 500;
/// The SDK for Go violates this assertion in every static program. It is about Antithesis's fuzzer.
const BUILD_ASSERTION: &str = "Go application under test compiled with CGO enabled";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AssertionLog {
    pub assertions: Vec<Assertion>,
    /// Why some assertions may be missing.
    pub gaps: Vec<String>,
}

/// All that the programs of a run have reported about one assertion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Assertion {
    pub id: String,
    pub kind: AssertionKind,
    /// Whether it must be satisfied at least once.
    pub is_required: bool,
    pub is_satisfied: bool,
    /// The program, the place in its source, and the details of the first violation.
    pub violation: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AssertionKind {
    Always,
    Sometimes,
    /// `reachable` if it is required, and otherwise `unreachable`.
    Reachability,
}

#[derive(Deserialize)]
struct Line {
    /// Other lines are events.
    antithesis_assert: Option<Report>,
}

#[derive(Deserialize)]
struct Report {
    id: String,
    assert_type: AssertionKind,
    /// False if the line only declares the assertion.
    hit: bool,
    must_hit: bool,
    condition: bool,
    #[serde(default)]
    location: Value,
    #[serde(default)]
    details: Value,
}

impl AssertionLog {
    /// Adds the file of one process. `source` names it, and `redact` removes secrets from the text that is kept.
    pub fn add_file(&mut self, source: &str, text: &str, redact: impl Fn(&str) -> String) {
        for line in text.split_inclusive('\n').filter(|line| !line.trim().is_empty()) {
            match serde_json::from_str(line) {
                Ok(Line { antithesis_assert: Some(report) }) if report.id == BUILD_ASSERTION => {}
                Ok(Line { antithesis_assert: Some(report) }) => self.add(source, report, &redact),
                Ok(Line { antithesis_assert: None }) => {}
                // A kill can cut the last line short.
                Err(_) if !line.ends_with('\n') => {}
                Err(_) => self.add_gap(format!("a line of {source} is not in the SDKs' format")),
            }
        }
    }

    pub fn add_gap(&mut self, gap: String) {
        if !self.gaps.contains(&gap) {
            self.gaps.push(gap);
        }
    }

    fn add(&mut self, source: &str, report: Report, redact: impl Fn(&str) -> String) {
        let Some(assertion) = self.entry(&report) else {
            return self.add_gap(format!("a run has at most {MAX_ASSERTIONS} assertions"));
        };
        if !report.hit {
            return;
        }
        if report.holds() {
            assertion.is_satisfied = true;
        } else if assertion.kind != AssertionKind::Sometimes && assertion.violation.is_none() {
            let violation = format!("in {source}{}, with {}", report.place(), report.details);
            assertion.violation = Some(excerpt(&redact(&violation), MAX_TEXT_BYTES));
        }
    }

    /// Returns the assertion that a report is about, and adds it if it is new. Returns `None` if the log is full.
    fn entry(&mut self, report: &Report) -> Option<&mut Assertion> {
        let id = excerpt(&report.id, MAX_TEXT_BYTES);
        let kind = report.assert_type;
        if let Some(index) = self.assertions.iter().position(|known| known.id == id && known.kind == kind) {
            return self.assertions.get_mut(index);
        }
        if self.assertions.len() == MAX_ASSERTIONS {
            return None;
        }
        let is_required = report.must_hit;
        self.assertions.push(Assertion { id, kind, is_required, is_satisfied: false, violation: None });
        self.assertions.last_mut()
    }
}

impl Report {
    fn holds(&self) -> bool {
        match self.assert_type {
            // Being reached satisfies `reachable`, and violates `unreachable`.
            AssertionKind::Reachability => self.must_hit,
            AssertionKind::Always | AssertionKind::Sometimes => self.condition,
        }
    }

    /// Returns a text such as `, at main.go:12`, or an empty one.
    fn place(&self) -> String {
        match self.location["file"].as_str() {
            None | Some("") => String::new(),
            Some(file) => format!(", at {file}:{}", self.location["begin_line"]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_go_program_without_cgo_violates_nothing() {
        let line = |id| {
            let report =
                json!({"id": id, "assert_type": "always", "hit": true, "must_hit": true, "condition": false});
            format!("{}\n", json!({ "antithesis_assert": report }))
        };
        let mut log = AssertionLog::default();
        log.add_file("db", &(line(BUILD_ASSERTION) + &line("own")), str::to_owned);
        assert_eq!(Vec::from_iter(log.assertions.iter().map(|assertion| &*assertion.id)), ["own"]);
    }

    #[test]
    fn a_last_line_counts_unless_it_is_cut_short() {
        let line = r#"{"antithesis_assert": {"id": "a", "assert_type": "always", "hit": true, "must_hit": true, "condition": false}}"#;
        let read = |text: &str| {
            let mut log = AssertionLog::default();
            log.add_file("db", text, str::to_owned);
            (log.assertions.iter().filter(|assertion| assertion.violation.is_some()).count(), log.gaps.len())
        };
        assert_eq!(read(line), (1, 0));
        assert_eq!(read(&line[..50]), (0, 0));
        assert_eq!(read(&format!("{}\n", &line[..50])), (0, 1));
    }
}
