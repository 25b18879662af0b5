//! Judges a history. Nothing here needs a cluster.
//!
//! Each check is one file that implements [`Check`], and one row of [`CHECKS`]. docs/reference/checks.md defines their
//! meaning, and `tests` compares them with brute-force versions of those definitions.

pub(crate) mod assertions;
pub(crate) mod availability;
mod data;
mod delivery;
pub(crate) mod evidence;
pub(crate) mod exits;
mod finding;
mod isolation;
mod linearizable;
mod log_patterns;
mod lost_writes;
mod outage;
pub(crate) mod proof;
mod recovery;
pub(crate) mod restart_policy;
pub(crate) mod restarts;
#[cfg(test)]
mod tests;

pub use finding::{Finding, Verdict};

use crate::{
    Scenario,
    file::Checks,
    history::{History, Services},
};
use data::Keys;
use evidence::{Evidence, Missing, missing};
use finding::Judgement;
use std::cell::OnceCell;

/// Returns a check if its key is set, or if it needs none.
type Configure = fn(&Checks) -> Option<Box<dyn Check>>;

/// In the order of the report.
const CHECKS: &[Configure] = &[
    lost_writes::configure,
    linearizable::configure,
    isolation::configure,
    delivery::configure,
    outage::configure,
    recovery::configure,
    restarts::configure,
    exits::configure,
    log_patterns::configure,
    assertions::configure,
    restart_policy::configure,
];

pub(crate) trait Check {
    /// The check's key in a scenario, and its name in the report.
    fn name(&self) -> &'static str;

    fn topic(&self) -> Topic;

    /// Returns false if the check runs only because it is a default.
    fn is_requested(&self) -> bool {
        true
    }

    /// Returns false if the check is left out of the report of this history.
    fn applies_to(&self, _: &History) -> bool {
        true
    }

    /// Returns true if no later operation can undo a failure, which lets a run end early.
    fn is_irreversible(&self) -> bool {
        false
    }

    /// Returns a failure, or the reason why a part of the subject cannot be judged.
    fn violation(&self, subject: &Subject<'_>) -> Option<Judgement>;

    /// Returns what the run has observed that would have shown a violation. This is the only way to pass, and is called only
    /// if there is no violation.
    fn evidence(&self, subject: &Subject<'_>) -> Evidence;
}

fn judge_subject(check: &dyn Check, subject: &Subject<'_>) -> Judgement {
    let judgement = check.violation(subject).unwrap_or_else(|| check.evidence(subject).into());
    judgement.unless_void(subject.history)
}

/// The part of a history that a check judges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Topic {
    /// The values that programs wrote and read. Probes have none.
    Data,
    /// When workloads got answers.
    Availability,
    /// The services on the nodes. Such a check cannot be limited to a workload.
    Services,
}

/// What one check judges.
pub(crate) struct Subject<'a> {
    pub scenario: &'a Scenario,
    pub history: &'a History,
    /// Indexes of [`History::workloads`].
    pub workloads: Vec<usize>,
    keys: OnceCell<Keys<'a>>,
}

impl<'a> Subject<'a> {
    fn new(scenario: &'a Scenario, history: &'a History, workloads: Vec<usize>) -> Self {
        Self { scenario, history, workloads, keys: OnceCell::new() }
    }

    fn keys(&self) -> &Keys<'a> {
        self.keys.get_or_init(|| Keys::of(self))
    }

    fn services(&self) -> Result<&'a Services, Missing> {
        match &self.history.services {
            Some(services) => Ok(services),
            None => missing("the history has no record of the services", "run the test again"),
        }
    }
}

pub(crate) fn configured(checks: &Checks) -> impl Iterator<Item = Box<dyn Check>> {
    CHECKS.iter().filter_map(|configure| configure(checks))
}

/// Runs the scenario's checks, except its commands.
pub fn judge(scenario: &Scenario, history: &History) -> Vec<Finding> {
    let mut findings = proof::objections(scenario, history);
    if history.start_us.is_some() {
        findings.extend(run_checks(scenario, history, |_| true));
    }
    findings
}

/// Returns the name of a check that has failed permanently in an unfinished history.
pub(crate) fn irreversible_failure(scenario: &Scenario, history: &History) -> Option<String> {
    let mut findings = run_checks(scenario, history, |check| check.is_irreversible()).into_iter();
    findings.find(|finding| finding.verdict == Verdict::Failed).map(|finding| finding.check)
}

fn run_checks(scenario: &Scenario, history: &History, is_selected: fn(&dyn Check) -> bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for check in configured(&scenario.checks).filter(|check| is_selected(check.as_ref())) {
        // An interrupted run has not read the nodes' logs.
        let lacks_services = check.topic() == Topic::Services && history.services.is_none();
        if (lacks_services && !check.is_requested()) || !check.applies_to(history) {
            continue;
        }
        let mut workloads: Vec<usize> = (0..history.workloads.len()).collect();
        if check.topic() == Topic::Data {
            workloads.retain(|index| !scenario.is_probe(*index));
        }
        let judgement = judge_subject(&*check, &Subject::new(scenario, history, workloads));
        findings.push(judgement.of(check.name()));
    }
    for (index, workload) in scenario.workload.iter().enumerate() {
        for check in configured(&workload.checks) {
            if check.topic() == Topic::Services || !is_selected(check.as_ref()) {
                continue;
            }
            let judgement = if index < history.workloads.len() {
                judge_subject(&*check, &Subject::new(scenario, history, vec![index]))
            } else {
                Judgement::inconclusive("the history does not have this workload")
            };
            findings.push(judgement.of(&format!("workload[{index}].{}", check.name())));
        }
    }
    findings
}

pub(crate) fn seconds(us: u64) -> String {
    format!("{:.1} s", us as f64 / 1e6)
}

/// Returns a text such as `1 fault` or `2 faults`.
pub(crate) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
