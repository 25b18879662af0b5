//! One schedule on a cluster of its own, and the files with its results.

use super::Session;
use crate::{
    ScenarioError,
    checks::Verdict,
    file::Workload,
    history::History,
    output,
    report::{RunReport, logs},
    run::{self, Journal, Shell, clusters::Clusters},
    schedule::Schedule,
};
use std::{path::PathBuf, sync::atomic::Ordering};
use stead_cluster::{Events, support};
use stead_os::chain;

/// Why a schedule is run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Seed,
    /// Only the findings matter.
    Trial,
    /// Only the first confirmation that fails writes its results.
    Confirmation,
}

impl Session<'_> {
    /// Runs a schedule on a new cluster.
    pub(super) fn execute(
        &self,
        schedule: &Schedule,
        seed: u64,
        purpose: Purpose,
    ) -> Result<RunReport, ScenarioError> {
        let Clusters { host, experiment, .. } = self.clusters;
        let progress = |text: &str| {
            if purpose == Purpose::Seed {
                (self.progress)(&format!("seed {seed}: {text}"));
            }
        };
        let names = experiment.scenario.workload.iter().map(Workload::name);
        let journal = Journal::new(History::new(seed, names.collect()), &progress);
        let name = self.clusters.name(&(self.cluster_count.fetch_add(1, Ordering::Relaxed) + 1).to_string());
        let (history, findings, directory, bundle) = self.unless_interrupted(async {
            let observe = async {
                let name = name.as_ref().map_err(String::clone)?;
                self.clusters.start(name, &journal).await?;
                let _turn = self.turns.acquire().await;
                let mut shell = Shell::new(host, experiment, name, seed).await?;
                shell.enter_network().map_err(|e| format!("cannot enter the cluster's network: {e}"))?;
                Ok::<_, String>(Box::pin(run::run(&shell, schedule, &journal)).await)
            };
            let (history, findings) = observe.await.unwrap_or_else(|reason| {
                journal.problem(format!("the cluster did not start: {reason}"));
                let history = journal.history().clone();
                let findings = crate::checks::judge(&experiment.scenario, &history);
                (history, findings)
            });
            let verdict = findings.iter().map(|found| found.verdict).max();
            let directory = match purpose {
                Purpose::Seed => Some(PathBuf::from(format!("seed-{seed}"))),
                Purpose::Confirmation if verdict == Some(Verdict::Failed) => {
                    (!self.has_confirmed.swap(true, Ordering::Relaxed)).then(|| PathBuf::from("smallest"))
                }
                _ => None,
            };
            let (has_failed, mut bundle) = (verdict != Some(Verdict::Passed), None);
            if let Ok(name) = &name {
                if has_failed && directory.is_some() {
                    journal.step("collecting the logs");
                    bundle = Some(Box::pin(support::collect(host, Some(name), &Events::none())).await);
                }
                // The final clean-up tries again, and reports the error.
                let _ = self.release(name, has_failed && purpose == Purpose::Seed).await;
                if self.kept.get() == Some(name) {
                    journal.step(&format!("keeping cluster {name} until the next test"));
                }
            }
            (history, findings, directory, bundle)
        })?;
        let mut report = RunReport::new(&history, findings);
        let Some(directory) = directory else { return Ok(report) };
        report.has_files = true;
        self.output.write(directory.join(output::HISTORY), &history.to_lines())?;
        self.output.write(directory.join(output::EDN), &history.to_edn())?;
        self.output.write(directory.join(output::LOG), &String::from_utf8_lossy(&journal.log.borrow()))?;
        if let Some(mut bundle) = bundle {
            journal.saved_logs.borrow().iter().for_each(|(name, text)| bundle.add(name, text));
            report.logs =
                logs::around(&history, report.moment_us().unwrap_or(history.stopped_us), bundle.files());
            if let Err(e) = bundle.write(&self.output.path.join(directory).join(output::BUNDLE)) {
                (self.progress)(&format!("warning: {}", chain(&e)));
            }
        }
        Ok(report)
    }
}
