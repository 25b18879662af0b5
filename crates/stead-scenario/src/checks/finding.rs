//! The result of a check.

use super::evidence::{Evidence, Missing};
use crate::history::{History, Operation, Stuck};
use serde::Serialize;
use std::{collections::BTreeMap, fmt};
use stead_core::text::one_line;

/// The most operations that a finding shows.
pub(super) const MAX_EVIDENCE: usize = 10;
/// A service is in a crash loop if it has failed this often since the faults, most recently within this time of the end.
const LOOPING_EXITS: usize = 3;
const LOOPING_PAUSE_US: u64 = 60_000_000;
/// The start of a log line in a summary.
pub(super) const QUOTE: &str = "  | ";

/// The end of the summary of a failure that is blamed on the host.
const OVERLOADED: &str = "; this may be because the host was overloaded";

/// Ordered so that the verdict of several parts is their maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Passed,
    /// Nothing failed, but the run does not prove that the checks hold.
    Inconclusive,
    Failed,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Finding {
    /// The check's key, its command, or `run` for a problem of the run itself.
    pub check: String,
    pub verdict: Verdict,
    pub summary: String,
    /// The time in the history at which the check broke.
    pub moment_us: Option<u64>,
    /// The operations that broke it, sorted by their start.
    pub operations: Vec<Operation>,
    /// The index in `operations` of the one whose result is impossible.
    pub culprit: Option<usize>,
}

/// A finding that does not have the name of its check yet.
#[derive(Debug)]
pub(crate) struct Judgement(Finding);

impl Finding {
    pub(crate) fn new(check: &str, verdict: Verdict, summary: impl Into<String>) -> Self {
        Judgement::new(verdict, summary).of(check)
    }

    pub(crate) fn blames_host(&self) -> bool {
        self.summary.ends_with(OVERLOADED)
    }

    /// Returns the summary on one line, without the log lines that it quotes.
    pub(crate) fn headline(&self) -> String {
        let lines: Vec<&str> = self.summary.lines().filter(|line| !line.starts_with(QUOTE)).collect();
        one_line(lines.join("; "))
    }
}

impl Judgement {
    fn new(verdict: Verdict, summary: impl Into<String>) -> Self {
        Self(Finding {
            check: String::new(),
            verdict,
            summary: summary.into(),
            moment_us: None,
            operations: Vec::new(),
            culprit: None,
        })
    }

    pub fn verdict(&self) -> Verdict {
        self.0.verdict
    }

    pub fn inconclusive(reason: impl Into<String>) -> Self {
        Self::new(Verdict::Inconclusive, reason)
    }

    pub fn failed(summary: impl Into<String>, moment_us: u64) -> Self {
        Self(Finding { moment_us: Some(moment_us), ..Self::new(Verdict::Failed, summary).0 })
    }

    /// Adds operations as evidence. Put the most important ones first, because only [`MAX_EVIDENCE`] are kept.
    pub fn showing<'a>(mut self, operations: impl IntoIterator<Item = &'a Operation>) -> Self {
        let shown = &mut self.0.operations;
        for operation in operations {
            if shown.len() == MAX_EVIDENCE {
                break;
            }
            if !shown.contains(operation) {
                shown.push(operation.clone());
            }
        }
        shown.sort_by_key(|operation| operation.start_us);
        self
    }

    /// Like [`Self::showing`], with the operation whose result the others make impossible.
    pub fn blaming<'a>(
        self,
        culprit: &'a Operation,
        others: impl IntoIterator<Item = &'a Operation>,
    ) -> Self {
        let mut judgement = self.showing([culprit].into_iter().chain(others));
        judgement.0.culprit = judgement.0.operations.iter().position(|operation| operation == culprit);
        judgement
    }

    /// Withdraws the blame if a correct system may have been unavailable too.
    pub fn unless_disturbed(mut self, history: &History) -> Self {
        if history.may_be_unavailable() {
            self.0.verdict = self.0.verdict.min(Verdict::Inconclusive);
        }
        self
    }

    /// Withdraws the blame for slowness if the limit holds without the time in which the host was overloaded.
    pub fn unless_overloaded(mut self, holds_without_overload: bool) -> Self {
        if holds_without_overload {
            self.0.verdict = self.0.verdict.min(Verdict::Inconclusive);
            self.0.summary += OVERLOADED;
        }
        self
    }

    /// Like [`Self::unless_overloaded`], but load does not explain a service that exits at each start.
    pub fn unless_slow_to_start(self, history: &History, holds_without_overload: bool) -> Self {
        let mut stuck = history.services.iter().flat_map(|services| &services.stuck);
        let keeps_exiting = stuck.any(Stuck::has_exited) || has_crash_loop(history);
        self.unless_overloaded(holds_without_overload && !keeps_exiting)
    }

    /// Withdraws a failure that was not seen before [`History::void_since_us`].
    pub(super) fn unless_void(mut self, history: &History) -> Self {
        let of_operations =
            self.0.operations.iter().map(|operation| operation.end_us.unwrap_or(operation.start_us));
        let seen_us = of_operations.chain(self.0.moment_us).max().unwrap_or(history.stopped_us);
        if history.void_since_us().is_some_and(|since_us| since_us <= seen_us) {
            self.0.verdict = self.0.verdict.min(Verdict::Inconclusive);
        }
        self
    }

    pub fn of(self, check: &str) -> Finding {
        Finding { check: check.to_owned(), ..self.0 }
    }
}

impl From<Evidence> for Judgement {
    fn from(evidence: Evidence) -> Self {
        match evidence {
            Ok(summary) => Self::new(Verdict::Passed, summary),
            Err(Missing { observation, step }) => Self::inconclusive(format!("{observation}; {step}")),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Passed => "passed",
            Self::Inconclusive => "inconclusive",
            Self::Failed => "failed",
        })
    }
}

/// Under load, a service in a crash loop can run long enough to count as started.
fn has_crash_loop(history: &History) -> bool {
    let mut failures: BTreeMap<(&str, &str), Vec<u64>> = BTreeMap::new();
    for exit in history.services.iter().flat_map(|services| &services.exits) {
        if exit.time_us > history.healed_us && exit.status != "exit 0" {
            failures.entry((&exit.node, &exit.service)).or_default().push(exit.time_us);
        }
    }
    let is_recent = |time_us: &u64| time_us + LOOPING_PAUSE_US >= history.stopped_us;
    failures.values().any(|times_us| times_us.len() >= LOOPING_EXITS && times_us.iter().any(is_recent))
}
