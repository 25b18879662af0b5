//! One schedule on a cluster of its own: record, save, and only then judge.

use super::{Session, assertions, jobs::Permit, secrets};
use crate::{
    Scenario, ScenarioError,
    checks::{self, Finding, Verdict},
    file::Command,
    history::{History, Services},
    logs::Logs,
    output::{self, RunDir},
    report::RunReport,
    run::{
        self, HostMonitor, Journal, Shell,
        clusters::{Clusters, LifecycleError},
    },
    schedule::Schedule,
};
use std::{sync::atomic::Ordering, time::Instant};
use stead_cluster::{Events, Record};
use stead_core::{ClusterName, redaction::Redactor};
use stead_operations::support::{self, Bundle};
use stead_os::chain;

/// Why a schedule is run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Seed,
    /// A step of shrinking, whose files are temporary.
    Trial,
}

/// A run that has ended.
pub(super) struct Attempt {
    pub report: RunReport,
    pub directory: RunDir,
    /// How many runs there were at once, if their load may have kept this one from a verdict.
    overloaded_by: Option<usize>,
}

impl Session<'_> {
    /// Runs a schedule on a new cluster. If the other runs have overloaded the host, repeats it beside fewer of them.
    pub(super) fn execute<'a>(
        &'a self,
        schedule: &Schedule,
        seed: u64,
        purpose: Purpose,
        mut permit: Permit<'a>,
    ) -> Result<Attempt, ScenarioError> {
        loop {
            let attempt = self.execute_once(schedule, seed, purpose, &mut permit)?;
            let Some(concurrent) = attempt.overloaded_by else { return Ok(attempt) };
            let limit = self.jobs.back_off(concurrent);
            let jobs = checks::counted(limit, "job");
            (self.progress)(&format!("seed {seed}: the host was overloaded; repeating the run with {jobs}"));
            self.output.remove_run(attempt.directory)?;
            drop(permit);
            permit = self.jobs.admit(self.options.prepares_next);
        }
    }

    fn execute_once(
        &self,
        schedule: &Schedule,
        seed: u64,
        purpose: Purpose,
        permit: &mut Permit<'_>,
    ) -> Result<Attempt, ScenarioError> {
        let began = Instant::now();
        let number = self.cluster_count.fetch_add(1, Ordering::Relaxed) + 1;
        let name = self
            .clusters
            .name(&number.to_string())
            .map_err(|error| ScenarioError::Runtime(error.to_string()))?;
        let directory = match purpose {
            Purpose::Seed => RunDir::Seed(seed),
            Purpose::Trial => RunDir::Trial(number),
        };
        let progress = |text: &str| {
            if purpose == Purpose::Seed {
                (self.progress)(&format!("seed {seed}: {text}"));
            }
        };
        let journal = Journal::new(self.clusters.experiment.new_history(seed), &progress, &*self.jobs);
        self.unless_interrupted(async {
            let report = Box::pin(self.test_cluster(&name, schedule, directory, &journal, permit)).await?;
            let concurrent = permit.most_concurrent();
            let is_spoiled = concurrent > 1 && self.is_spoiled(&report, began);
            let is_worth_keeping =
                report.verdict != Verdict::Passed && purpose == Purpose::Seed && !is_spoiled;
            // The final clean-up tries again, and reports the error.
            let _ = self.release(&name, is_worth_keeping).await;
            if self.kept.get() == Some(&name) {
                journal.step(&format!("keeping cluster {name} until the next test"));
            }
            Ok(Attempt { report, directory, overloaded_by: is_spoiled.then_some(concurrent) })
        })?
    }

    /// Returns whether a run has no verdict, and the host's overload since `began` may be the reason.
    fn is_spoiled(&self, report: &RunReport, began: Instant) -> bool {
        if report.verdict != Verdict::Inconclusive {
            return false;
        }
        let overloads = self.jobs.overloads_since(began);
        let overloaded_us: u64 = overloads.iter().map(|times| times.end - times.start).sum();
        let was_overloaded = u128::from(overloaded_us) * 3 >= began.elapsed().as_micros();
        was_overloaded || report.findings.iter().any(Finding::blames_host)
    }

    async fn test_cluster(
        &self,
        name: &ClusterName,
        schedule: &Schedule,
        directory: RunDir,
        journal: &Journal<'_>,
        permit: &mut Permit<'_>,
    ) -> Result<RunReport, ScenarioError> {
        let scenario = &self.clusters.experiment.scenario;

        // 1. Record.
        let shell = self.start_cluster(name, journal).await;
        permit.mark_started();
        let _turn = self.turns.acquire().await;
        let stuck = match &shell {
            Some(shell) => Box::pin(run::record(shell, schedule, journal)).await,
            None => Vec::new(),
        };

        // 2. Save. Reading the logs takes a while, so the operations are saved before that too.
        journal.observe_host();
        let mut history = journal.history().clone();
        let mut early = history.clone();
        self.save(directory, &mut early, journal, &self.secrets)?;
        drop(early);
        journal.step("collecting the logs");
        let bundle = self.collect_logs(name, journal).await;
        let logs = Logs::of_bundle(&history, &bundle);
        // The scenario has been checked, so every pattern is valid.
        let searches =
            scenario.checks.log_patterns().flatten().map(|pattern| logs.search(&pattern)).collect();
        let on_host = shell.as_ref().map(Shell::assertions_directory);
        let assertions = scenario.checks.assertions.map(|_| assertions::gather(&bundle, on_host.as_deref()));
        history.services =
            Some(Services { stuck, searches, assertions, ..self.services(name, &history, &logs) });
        self.save(directory, &mut history, journal, bundle.redactor())?;

        // 3. Judge.
        journal.step("checking");
        let mut of_commands = match shell.filter(|_| history.start_us.is_some()) {
            Some(mut shell) => {
                shell.set_history(&self.output.file(directory, output::HISTORY));
                run_commands(&shell, &history, journal).await
            }
            None => Vec::new(),
        };
        for finding in &mut of_commands {
            finding.check = self.secrets.message(&finding.check);
            finding.summary = bundle.redact(&finding.summary);
        }
        let findings = [judge(scenario, &history).await, of_commands].concat();

        // 4. Report.
        self.save_output(directory, journal, bundle.redactor())?;
        let mut report = RunReport::new(&history, findings);
        report.cover(schedule, self.clusters.experiment, &history);
        if report.verdict != Verdict::Passed || report.exits > 0 {
            report.logs = logs.excerpts(&history, &report.findings);
            self.save_bundle(directory, &bundle);
        }
        Ok(report)
    }

    /// Returns `None`, and records the problem, if the cluster does not start.
    pub(super) async fn start_cluster(&self, name: &ClusterName, journal: &Journal<'_>) -> Option<Shell<'_>> {
        match self.try_start_cluster(name, journal).await {
            Ok(shell) => Some(shell),
            Err(error) => {
                journal.problem(format!("the cluster did not start: {error}"));
                None
            }
        }
    }

    async fn try_start_cluster(
        &self,
        name: &ClusterName,
        journal: &Journal<'_>,
    ) -> Result<Shell<'_>, LifecycleError> {
        let Clusters { host, experiment, .. } = self.clusters;
        let seed = journal.history().seed;
        self.clusters.start(name, journal).await?;
        let mut shell = Shell::new(host, experiment, name, seed).await.map_err(LifecycleError::Shell)?;
        shell.enter_network().map_err(LifecycleError::Network)?;
        Ok(shell)
    }

    pub(super) async fn collect_logs(&self, name: &ClusterName, journal: &Journal<'_>) -> Bundle {
        let mut bundle = Box::pin(support::collect_with(
            self.secrets.clone(),
            self.clusters.host,
            Some(name),
            &Events::none(),
        ))
        .await;
        for (name, text) in journal.saved_logs.borrow().iter() {
            bundle.add(name, text);
        }
        bundle
    }

    fn services(&self, name: &ClusterName, history: &History, logs: &Logs) -> Services {
        let experiment = self.clusters.experiment;
        let nodes = experiment.topology.nodes.iter().map(|node| node.name.as_str());
        let mut services = logs.services(history, nodes);
        let record = Record::load(&self.clusters.host.layout(name)).ok().flatten();
        if let Some(record) = record.filter(|record| !record.engine.is_none()) {
            for node in record.wanted_members() {
                services.unwatched.extend(logs.lacks_container_exits(node.as_str()));
            }
        }
        services
    }

    /// Redacts the history first.
    fn save(
        &self,
        directory: RunDir,
        history: &mut History,
        journal: &Journal<'_>,
        redactor: &Redactor,
    ) -> Result<(), ScenarioError> {
        secrets::redact_history(redactor, history);
        self.output.stream_run(directory, output::HISTORY, |file| history.write_lines(file))?;
        self.output.stream_run(directory, output::EDN, |file| history.write_edn(file))?;
        self.save_output(directory, journal, redactor)
    }

    pub(super) fn save_output(
        &self,
        directory: RunDir,
        journal: &Journal<'_>,
        redactor: &Redactor,
    ) -> Result<(), ScenarioError> {
        let text = redactor.text(&String::from_utf8_lossy(&journal.log.borrow()));
        self.output.write_run(directory, output::LOG, &text)
    }

    /// The verdict does not depend on the bundle, so an error is only a warning.
    pub(super) fn save_bundle(&self, directory: RunDir, bundle: &Bundle) {
        if let Err(error) = bundle.write(&self.output.file(directory, output::BUNDLE)) {
            (self.progress)(&format!("warning: {}", chain(&error)));
        }
    }
}

async fn run_commands(shell: &Shell<'_>, history: &History, journal: &Journal<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for command in &shell.experiment.scenario.checks.commands {
        findings.push(run_command(shell, command, history, journal).await);
    }
    findings
}

async fn run_command(
    shell: &Shell<'_>,
    command: &Command,
    history: &History,
    journal: &Journal<'_>,
) -> Finding {
    let check = &command.run;
    if journal.is_system_dead() {
        return Finding::new(check, Verdict::Inconclusive, "not run, because the system is down");
    }
    let Err(failure) = shell.run(command, journal).await else {
        return Finding::new(check, Verdict::Passed, "the command succeeded");
    };
    let blames_system = failure.has_run && !history.may_be_unavailable();
    let verdict = if blames_system { Verdict::Failed } else { Verdict::Inconclusive };
    Finding::new(check, verdict, failure.reason)
}

/// Judges on another thread, because the search for a linearization must not delay Ctrl-C.
async fn judge(scenario: &Scenario, history: &History) -> Vec<Finding> {
    let scenario = scenario.clone();
    let history = history.clone();
    let judged = tokio::task::spawn_blocking(move || checks::judge(&scenario, &history)).await;
    judged.unwrap_or_else(|error| vec![Finding::new("run", Verdict::Inconclusive, error.to_string())])
}
