//! The result of a test. This value is its JSON form; the submodules render it for the terminal, JUnit and browsers.

mod coverage;
mod errors;
mod impact;
mod junit;
mod lanes;
mod page;
mod text;
mod timeline;

use crate::{
    KnownPoint, Scenario,
    checks::{Finding, Verdict, assertions, availability, counted, exits, restart_policy, seconds},
    file::Assertions,
    history::{Assertion, History, Outcome},
    logs::Excerpts,
    schedule::{Coverage, Schedule},
};
use errors::ErrorCount;
pub use impact::FaultReport;
use serde::Serialize;
use std::{collections::BTreeMap, path::PathBuf};
use stead_core::ClusterName;

#[derive(Debug, Serialize)]
pub struct Report {
    /// The scenario's file.
    pub scenario: String,
    pub verdict: Verdict,
    /// What went wrong outside the runs.
    pub problems: Vec<String>,
    /// What a test of a compose file cannot show.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub not_checked: Vec<String>,
    /// The digests of the images and files that were tested.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub inputs: BTreeMap<String, String>,
    pub runs: Vec<RunReport>,
    /// The faults that have occurred in any run, if some were random.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
    /// The places at which the services changed files in the survey, if the random faults needed them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub crash_points: Vec<KnownPoint>,
    pub smallest: Option<Smallest>,
    /// The cluster that `--keep` has left running.
    pub kept: Option<ClusterName>,
    #[serde(skip)]
    pub is_interrupted: bool,
    /// Each node's last log lines, if the set-up has failed.
    #[serde(skip)]
    pub(crate) setup_logs: Excerpts,
}

/// Times that end in `_us` are those of the run's history.
#[derive(Debug, Serialize)]
pub struct RunReport {
    pub seed: u64,
    pub verdict: Verdict,
    pub findings: Vec<Finding>,
    pub workloads: Vec<WorkloadReport>,
    pub faults: Vec<FaultReport>,
    /// The faults of the schedule that did not occur, each with the reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missed: Vec<String>,
    #[serde(skip)]
    assertions: Vec<Assertion>,
    #[serde(skip)]
    planned: Coverage,
    #[serde(skip)]
    occurred: Coverage,
    /// When the schedule started.
    pub start_us: u64,
    /// When Stead began to stop the workload.
    pub stopped_us: u64,
    /// The number of exits of services that no fault caused.
    pub exits: usize,
    /// A drawing in SVG, which is much smaller than the history.
    #[serde(skip)]
    timeline: Option<maud::Html>,
    /// Each node's log lines around the findings, exits and restarts.
    #[serde(skip)]
    pub(crate) logs: Excerpts,
}

#[derive(Debug, Serialize)]
pub struct WorkloadReport {
    pub name: String,
    pub ok: usize,
    pub fail: usize,
    pub info: usize,
    pub longest_outage_us: u64,
    /// `None` if the workload did not recover.
    pub recovery_us: Option<u64>,
    /// The most frequent errors.
    pub errors: Vec<ErrorCount>,
}

/// The result of shrinking.
#[derive(Debug, Serialize)]
pub struct Smallest {
    pub seed: u64,
    pub file: PathBuf,
    pub faults_before: usize,
    #[serde(flatten)]
    pub schedule: Schedule,
    /// The runs that the search took.
    pub trials: usize,
    /// How many of `runs` further runs failed in the same way.
    pub failures: usize,
    pub runs: usize,
    /// One of these failures.
    pub run: Option<RunReport>,
}

impl Report {
    pub fn new(scenario: &str) -> Self {
        Self {
            scenario: scenario.to_owned(),
            verdict: Verdict::Inconclusive,
            problems: Vec::new(),
            not_checked: Vec::new(),
            inputs: BTreeMap::new(),
            runs: Vec::new(),
            coverage: None,
            crash_points: Vec::new(),
            smallest: None,
            kept: None,
            is_interrupted: false,
            setup_logs: Excerpts::new(),
        }
    }

    /// Returns a line such as `7 of 8 faults hit a working system`, unless there was no fault.
    fn hits(&self) -> Option<String> {
        let faults = self.runs.iter().flat_map(|run| &run.faults);
        let hits = faults.clone().filter(|fault| fault.hit_working_system).count();
        let total = faults.count();
        if total == 0 {
            return None;
        }
        let mut line = format!("{hits} of {} hit a working system", counted(total, "fault"));
        let missed: usize = self.runs.iter().map(|run| run.missed.len()).sum();
        if missed > 0 {
            line += &format!(", and {missed} more did not occur");
        }
        Some(line)
    }

    /// Adds a problem if the scenario requires all assertions, and no run has satisfied some of them.
    pub fn require_assertions(&mut self, scenario: &Scenario) {
        if scenario.checks.assertions == Some(Assertions::All) {
            self.problems.extend(assertions::unsatisfied(self.runs.iter().flat_map(|run| &run.assertions)));
        }
    }

    /// Sets the verdict from the runs and the problems.
    pub fn conclude(&mut self) {
        self.verdict = self.runs.iter().map(|run| run.verdict).max().unwrap_or(Verdict::Inconclusive);
        if !self.problems.is_empty() {
            self.verdict = self.verdict.max(Verdict::Inconclusive);
        }
    }

    /// Returns a line such as `test.yaml failed (10 seeds: 2 failed, 8 passed)`.
    fn headline(&self) -> String {
        let Self { scenario, verdict, runs, .. } = self;
        if runs.len() <= 1 {
            return format!("{scenario} {verdict}");
        }
        let mut counts = Vec::new();
        for verdict in [Verdict::Failed, Verdict::Inconclusive, Verdict::Passed] {
            let count = runs.iter().filter(|run| run.verdict == verdict).count();
            if count > 0 {
                counts.push(format!("{count} {verdict}"));
            }
        }
        format!("{scenario} {verdict} ({} seeds: {})", runs.len(), counts.join(", "))
    }
}

impl RunReport {
    pub fn new(history: &History, findings: Vec<Finding>) -> Self {
        let workloads = (0..history.workloads.len()).map(|index| WorkloadReport::new(history, index));
        let assertion_log = history.services.as_ref().and_then(|services| services.assertions.as_ref());
        Self {
            seed: history.seed,
            verdict: findings.iter().map(|finding| finding.verdict).max().unwrap_or(Verdict::Inconclusive),
            workloads: workloads.collect(),
            faults: FaultReport::all(history),
            missed: history.missed.clone(),
            assertions: assertion_log.map(|log| log.assertions.clone()).unwrap_or_default(),
            planned: Coverage::default(),
            occurred: Coverage::default(),
            start_us: history.start_us.unwrap_or_default(),
            stopped_us: history.stopped_us,
            exits: exits::unexplained(history).count(),
            timeline: history.start_us.map(|start_us| timeline::draw(history, start_us, &findings)),
            logs: Excerpts::new(),
            findings,
        }
    }

    /// Returns the first finding with the run's verdict.
    fn decisive_finding(&self) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.verdict == self.verdict)
    }

    /// Returns when the first check broke. A missing restart policy counts only if nothing else has failed.
    pub(crate) fn moment_us(&self) -> Option<u64> {
        let moments =
            self.findings.iter().filter_map(|it| Some((it.check == restart_policy::NAME, it.moment_us?)));
        moments.min().map(|(_, moment_us)| moment_us)
    }

    /// Returns the positions of the faults in the schedule, the nearest to the failure first.
    pub(crate) fn suspects(&self) -> Vec<usize> {
        let moment_us = self.moment_us().unwrap_or(self.stopped_us);
        let mut faults = Vec::from_iter(&self.faults);
        faults.sort_by_key(|fault| fault.distance_us(moment_us));
        faults.iter().map(|fault| fault.index).collect()
    }

    /// Formats a time of the history as seconds since the start of the schedule.
    fn time(&self, time_us: u64) -> String {
        format!("{:.2} s", (time_us as f64 - self.start_us as f64) / 1e6)
    }
}

fn count_outcome(history: &History, workload: usize, outcome: Outcome) -> usize {
    history.operations_of(workload).filter(|operation| operation.outcome == outcome).count()
}

impl WorkloadReport {
    fn new(history: &History, workload: usize) -> Self {
        let outages = availability::outages(history, workload).into_iter();
        Self {
            name: history.workloads[workload].clone(),
            ok: count_outcome(history, workload, Outcome::Ok),
            fail: count_outcome(history, workload, Outcome::Fail),
            info: count_outcome(history, workload, Outcome::Info),
            longest_outage_us: outages.map(|outage| outage.length_us).max().unwrap_or(0),
            recovery_us: availability::recovery(history, workload, history.stopped_us).time_us(),
            errors: errors::count(history.operations_of(workload)),
        }
    }

    fn summary(&self) -> String {
        let recovery = match self.recovery_us {
            Some(time_us) => format!("recovered after {}", seconds(time_us)),
            None => "not recovered".to_owned(),
        };
        let Self { ok, fail, info, .. } = self;
        format!(
            "{ok} ok, {fail} failed, {info} unknown; longest outage {}; {recovery}",
            seconds(self.longest_outage_us)
        )
    }
}

impl Smallest {
    fn summary(&self) -> String {
        let Self { seed, faults_before, failures, runs, .. } = self;
        let confirmed =
            if *runs > 0 { format!(", which failed {failures} of {runs} times") } else { String::new() };
        format!("seed {seed} shrank from {faults_before} to {}{confirmed}", self.schedule.summary())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::{
        checks::judge,
        fixtures::{experiment, history},
        history::{Exit, InjectedFault, Services},
        logs::Logs,
    };

    /// Text that must stay text in every format.
    pub const HOSTILE: &str = "</svg><script>document.title='broken'</script>\"]]>&\x1b";

    pub fn failed_report() -> Report {
        let mut history =
            history("0 invoke add 1; 0 ok; 0 invoke add 2; 0 info; 0 invoke read; 0 ok read []");
        history.stopped_us = 4_900_000;
        history.workloads = vec![HOSTILE.to_owned()];
        history.operations[0].value = HOSTILE.into();
        history.operations[1].error = Some(HOSTILE.to_owned());
        let description = HOSTILE.to_owned();
        history.faults.push(InjectedFault {
            description,
            start_us: 2_500_000,
            end_us: 4_500_000,
            ..InjectedFault::default()
        });
        let [node, service, status] = ["node1", HOSTILE, HOSTILE].map(str::to_owned);
        let exit = Exit {
            node,
            service,
            time_us: 3_000_000,
            status,
            panic: None,
            lines: vec![HOSTILE.to_owned()],
            lacks_output: false,
        };
        history.services = Some(Services { exits: vec![exit], ..Services::default() });
        let scenario =
            experiment("workload: [{run: x}]\nchecks: {no_lost_writes: true, longest_outage: 1h}").scenario;
        let mut run = RunReport::new(&history, judge(&scenario, &history));
        let log = format!("{} {HOSTILE}\n", history.began);
        run.logs = Logs::parse(&history, [("nodes/node1/services/db.log", log.as_str())])
            .excerpts(&history, &run.findings);
        let mut report =
            Report { runs: vec![run], problems: vec![HOSTILE.to_owned()], ..Report::new(HOSTILE) };
        report.conclude();
        report
    }

    #[test]
    fn a_failure_outweighs_a_problem_and_errors_belong_to_their_fault() {
        let report = failed_report();
        assert_eq!(report.verdict, Verdict::Failed);
        assert_eq!(report.runs[0].faults[0].impact(), "1 of 1 operations failed, for 1.0 s");
        assert!(report.to_string().contains("1 of 1 acknowledged write is lost"));
    }

    #[test]
    fn an_error_belongs_to_the_fault_that_was_active_when_it_occurred() {
        let mut history = history("0 invoke add 1; 0 ok; 0 invoke add 2; 0 info");
        let fault =
            |index, start_us, end_us| InjectedFault { index, start_us, end_us, ..InjectedFault::default() };
        history.faults = vec![fault(0, 500_000, 600_000), fault(1, 3_900_000, 4_500_000)];
        history.stopped_us = 4_900_000;
        let errors = RunReport::new(&history, Vec::new()).faults.into_iter().map(|fault| fault.errors);
        assert_eq!(Vec::from_iter(errors), [0, 1]);
    }

    #[test]
    fn a_short_fault_does_not_take_the_errors_of_a_longer_one() {
        let mut history = history("0 invoke add 1; 0 ok; 0 invoke add 2; 0 info");
        let fault =
            |index, start_us, end_us| InjectedFault { index, start_us, end_us, ..InjectedFault::default() };
        history.faults = vec![fault(0, 2_100_000, 4_500_000), fault(1, 2_200_000, 2_300_000)];
        history.stopped_us = 4_900_000;
        let errors = RunReport::new(&history, Vec::new()).faults.into_iter().map(|fault| fault.errors);
        assert_eq!(Vec::from_iter(errors), [1, 0]);
    }
}
