//! The report for the terminal.

use super::{FaultReport, Report, RunReport, WorkloadReport, seconds};
use crate::checks::{Finding, Verdict, counted, restart_policy};
use std::fmt;
use stead_core::text::one_line;

/// The most frequent errors of each workload that are shown, unless the run has passed.
const MAX_ERRORS: usize = 3;
/// A shorter fault would be shown as lasting 0.0 s.
const MOMENT_US: u64 = 50_000;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Of several runs, only the first with the worst verdict is shown in full.
        let worst = self.runs.iter().filter(|run| run.verdict == self.verdict);
        let only_lacks_policy =
            |run: &&RunReport| run.decisive_finding().is_some_and(|it| it.check == restart_policy::NAME);
        let detailed = worst.min_by_key(only_lacks_policy).map(|run| run.seed);
        for run in &self.runs {
            let RunReport { seed, verdict, .. } = run;
            let has_passed = *verdict == Verdict::Passed;
            if self.runs.len() == 1 || (!has_passed && Some(*seed) == detailed) {
                writeln!(f, "seed {seed}: {verdict}\n{}", run.details())?;
            } else if !has_passed && let Some(finding) = run.decisive_finding() {
                writeln!(f, "seed {seed}: {verdict}: {}", finding.headline())?;
            } else if run.exits > 0 {
                let exits = counted(run.exits, "exit");
                writeln!(f, "seed {seed}: {verdict}, with {exits} that no fault forced")?;
            }
        }
        if let Some(smallest) = &self.smallest {
            writeln!(f, "{}", smallest.summary())?;
            for line in smallest.schedule.lines() {
                writeln!(f, "  {line}")?;
            }
            writeln!(f, "wrote {}\n", smallest.file.display())?;
        }
        for problem in &self.problems {
            writeln!(f, "{}", indented(problem))?;
        }
        if let Some(cluster) = &self.kept {
            writeln!(f, "kept cluster {cluster}; remove it with `stead down {cluster}`")?;
        }
        if let Some(hits) = self.hits() {
            writeln!(f, "{hits}")?;
        }
        if let Some(coverage) = self.coverage_summary() {
            writeln!(f, "{coverage}")?;
        }
        for gap in self.not_checked.iter().filter(|_| !self.runs.is_empty()) {
            writeln!(f, "not checked: {}", one_line(gap))?;
        }
        writeln!(f, "{}", one_line(self.headline()))
    }
}

/// Indents the further lines of a user's text, so that they cannot pass for lines of the report.
fn indented(text: &str) -> String {
    text.replace('\n', "\n      ")
}

impl RunReport {
    /// Returns the faults, the workloads and the findings, on indented lines.
    pub(super) fn details(&self) -> String {
        let mut text = String::new();
        for fault in &self.faults {
            text += &self.fault(fault);
        }
        for missed in &self.missed {
            text += &format!("  did not occur: {}\n", one_line(missed));
        }
        for workload in self.workloads.iter().filter(|workload| workload.ok > 0) {
            text += &self.workload(workload);
        }
        for finding in &self.findings {
            text += &self.finding(finding);
        }
        text
    }

    fn fault(&self, fault: &FaultReport) -> String {
        let start = self.time(fault.start_us);
        let lasts = match fault.end_us.saturating_sub(fault.start_us) {
            ..MOMENT_US => String::new(),
            lasts_us => format!(" for {}", seconds(lasts_us)),
        };
        format!("  {start:>9}  {}{lasts}: {}\n", one_line(&fault.description), fault.impact())
    }

    fn workload(&self, workload: &WorkloadReport) -> String {
        let mut text = format!("  {}: {}\n", one_line(&workload.name), workload.summary());
        if self.verdict == Verdict::Passed {
            return text;
        }
        for error in workload.errors.iter().take(MAX_ERRORS) {
            text +=
                &format!("    {:>7} x  {}: {}\n", error.count, one_line(&error.f), one_line(&error.error));
        }
        text
    }

    pub(super) fn finding(&self, finding: &Finding) -> String {
        // A problem of a run that has failed anyway is not a second verdict.
        let is_remark = finding.check == "run" && self.verdict == Verdict::Failed;
        let label = match is_remark {
            true => "note".to_owned(),
            false => format!("{} {}", one_line(&finding.check), finding.verdict),
        };
        let mut text = format!("  {label}: {}\n", indented(&finding.summary));
        for operation in &finding.operations {
            text += &format!("    {:>9}  {}\n", self.time(operation.start_us), one_line(operation));
        }
        text
    }
}
