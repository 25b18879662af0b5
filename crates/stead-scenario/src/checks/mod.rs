//! Judges a history. Nothing here needs a cluster.

pub mod availability;
mod linearizable;
mod lost_writes;

use crate::{
    Scenario,
    history::{History, Operation, Outcome},
};
use serde::Serialize;
use std::{collections::BTreeMap, fmt};

/// The most operations that a finding shows.
const MAX_EVIDENCE: usize = 10;

/// Ordered so that the verdict of several parts is their maximum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Passed,
    /// Nothing failed, but the run does not prove that the checks hold.
    Inconclusive,
    Failed,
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

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Finding {
    /// The check's key, its command, or `run` for a problem of the run itself.
    pub check: String,
    pub verdict: Verdict,
    pub summary: String,
    /// The time in the history at which the check broke.
    pub moment_us: Option<u64>,
    /// The operations that broke it.
    pub operations: Vec<Operation>,
}

impl Finding {
    pub(crate) fn new(check: &str, verdict: Verdict, summary: impl Into<String>) -> Self {
        Self {
            check: check.to_owned(),
            verdict,
            summary: summary.into(),
            moment_us: None,
            operations: Vec::new(),
        }
    }

    /// A problem of the run, such as a fault that did not end, can make a correct system unavailable.
    pub(crate) fn unless_disturbed(self, history: &History) -> Self {
        let is_disturbed = history.problems.len() > history.late_problems;
        let most = if is_disturbed { Verdict::Inconclusive } else { Verdict::Failed };
        Self { verdict: self.verdict.min(most), ..self }
    }

    fn failure<'a>(
        check: &str,
        summary: String,
        moment_us: u64,
        operations: impl IntoIterator<Item = &'a Operation>,
    ) -> Self {
        let operations = operations.into_iter().take(MAX_EVIDENCE).cloned().collect();
        Self { moment_us: Some(moment_us), operations, ..Self::new(check, Verdict::Failed, summary) }
    }
}

/// Runs the scenario's checks, except its commands.
pub fn judge(scenario: &Scenario, history: &History) -> Vec<Finding> {
    let problem = |text: &str| Finding::new("run", Verdict::Inconclusive, text);
    let mut findings: Vec<Finding> = history.problems.iter().map(|text| problem(text)).collect();
    let Some(start_us) = history.start_us else {
        findings.extend(findings.is_empty().then(|| problem("no operation succeeded")));
        return findings;
    };
    let since_us = history.faults.first().map_or(start_us, |fault| fault.start_us);
    for (at, name) in history.workloads.iter().enumerate() {
        let is_proof =
            |one: &Operation| one.workload == at && one.start_us >= since_us && one.outcome == Outcome::Ok;
        if !history.operations.iter().any(is_proof) {
            findings.push(problem(&format!("{name} had no successful operation after the faults began")));
        }
    }
    let checks = &scenario.checks;
    findings.extend(checks.no_lost_writes.then(|| lost_writes::check(history)));
    findings.extend(checks.linearizable.then(|| linearizable::check(history, scenario.timeout())));
    let outage = checks.longest_outage.map(|limit| availability::check_outage(history, limit));
    let recovery = checks.recovers_within.map(|limit| availability::check_recovery(history, limit));
    findings.extend(outage.into_iter().chain(recovery).map(|found| found.unless_disturbed(history)));
    findings
}

/// Groups the operations on data by their key.
///
/// # Errors
/// Fails if two workloads use one key. Their lines reach Stead with different delays, so their order is not known.
fn by_key(history: &History) -> Result<Vec<Vec<&Operation>>, String> {
    let mut keys: BTreeMap<String, Vec<&Operation>> = BTreeMap::new();
    let is_on_data = |operation: &&Operation| ["read", "write", "cas", "add"].contains(&operation.f.as_str());
    for operation in history.operations.iter().filter(is_on_data) {
        let same = keys.entry(operation.key.to_string()).or_default();
        if same.first().is_some_and(|first| first.workload != operation.workload) {
            return Err(format!(
                "two workloads use the key {}; use the threads of one program",
                operation.key
            ));
        }
        same.push(operation);
    }
    Ok(keys.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{experiment, history};

    #[test]
    fn a_run_that_proves_nothing_does_not_pass() {
        let scenario = experiment("checks: {longest_outage: 1h}").scenario;
        let verdict = |history: &History| judge(&scenario, history).iter().map(|found| found.verdict).max();
        let mut good = history("0 invoke read; 0 ok");
        assert_eq!(verdict(&good), Some(Verdict::Passed));
        good.problems.push("a fault was not applied".to_owned());
        assert_eq!(verdict(&good), Some(Verdict::Inconclusive));
        assert_eq!(verdict(&history("0 invoke read; 0 fail")), Some(Verdict::Inconclusive));
        let only_before =
            History { start_us: Some(2_500_000), ..history("0 invoke read; 0 ok; 0 invoke read; 0 info") };
        assert_eq!(verdict(&only_before), Some(Verdict::Inconclusive));
        let mut long = History { stopped_us: 1 << 40, ..history("0 invoke read; 0 ok") };
        assert_eq!(verdict(&long), Some(Verdict::Failed));
        long.problems.push("a fault did not end".to_owned());
        assert_eq!(verdict(&long), Some(Verdict::Inconclusive));
        // A system that never recovers also fails the workload's final read.
        assert_eq!(verdict(&History { late_problems: 1, ..long }), Some(Verdict::Failed));
    }

    #[test]
    fn workloads_that_share_a_key_are_not_judged() {
        let mut shared = history("0 invoke read; 0 ok read 1; 0 invoke write 1; 0 ok");
        shared.operations[1].workload = 1;
        assert_eq!(linearizable::check(&shared, std::time::Duration::MAX).verdict, Verdict::Inconclusive);
        assert_eq!(lost_writes::check(&shared).verdict, Verdict::Inconclusive);
    }
}
