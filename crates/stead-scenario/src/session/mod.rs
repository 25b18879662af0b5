//! One `stead test`: the set-up, a run for each seed, the shrinking of a failure, and the clean-up.

mod assertions;
mod attempt;
mod inputs;
mod jobs;
mod load;
mod opaque;
mod reuse;
mod search;
mod secrets;
mod stages;
mod threads;

pub use inputs::pin_images;
pub use threads::STACK_BYTES;

use crate::{
    Experiment, OutputDir, ScenarioError,
    report::{Report, RunReport},
    run::{
        SurveyError,
        clusters::{Clusters, LifecycleError},
    },
    schedule::Schedule,
};
use attempt::Purpose;
use inputs::{Inputs, Stage};
use jobs::{Jobs, Permit};
use std::{
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Instant,
};
use stead_cluster::Host;
use stead_core::{Bytes, ClusterName, redaction::Redactor};
use stead_operations::snapshot::SnapshotName;
use stead_os::chain;
use stead_spec::Backend;
use threads::block_on;
use tokio::sync::{Semaphore, watch};

#[derive(Debug, Clone)]
pub struct Options {
    /// The scenario's file, as the user named it.
    pub name: String,
    /// Its absolute path, without links.
    pub file: PathBuf,
    pub seeds: Vec<u64>,
    /// If this is set, no further seed starts after it, or after a failure.
    pub deadline: Option<Instant>,
    /// How many runs happen at once. `None` leaves that to the measured load.
    pub jobs: Option<usize>,
    /// The backend that `auto` stands for on this host.
    pub auto_backend: Backend,
    /// Whether to repeat the set-up and the survey although they are unchanged.
    pub is_fresh: bool,
    /// Whether each job has a second cluster, which starts while the first is in use.
    pub prepares_next: bool,
    /// Whether the cluster of the first run that does not pass is kept.
    pub keeps: bool,
    pub shrinks: bool,
}

pub struct Session<'a> {
    clusters: Clusters<'a>,
    options: &'a Options,
    output: &'a OutputDir,
    progress: Box<dyn Fn(&str) + Sync + 'a>,
    secrets: Redactor,
    setup_inputs: Result<Inputs, String>,
    survey_inputs: Result<Inputs, String>,
    interrupted: watch::Receiver<bool>,
    jobs: Arc<Jobs>,
    /// With `prepares_next`, a run holds a permit from the start of its workload until its checks have ended.
    turns: Semaphore,
    /// The snapshot of the set-up, once it is known to be valid for the next test too.
    kept_snapshot: OnceLock<SnapshotName>,
    kept: OnceLock<ClusterName>,
    cluster_count: AtomicUsize,
}

/// Why a test ended before all its seeds had run. The message becomes a problem of the report.
#[derive(Debug, thiserror::Error)]
enum TestError {
    #[error("the set-up failed: {0}")]
    SetUp(LifecycleError),
    #[error("the survey of the services failed: {0}")]
    Survey(SurveyError),
    #[error("{}", chain(.0))]
    Aborted(#[from] ScenarioError),
}

impl<'a> Session<'a> {
    /// `host` comes from [`pin_images`]. `progress` gets lines for the user. Setting `interrupted` ends the session, which still cleans up.
    pub fn new(
        host: &'a Host,
        experiment: &'a Experiment,
        options: &'a Options,
        output: &'a OutputDir,
        progress: &'a (dyn Fn(&str) + Sync),
        interrupted: watch::Receiver<bool>,
    ) -> Self {
        let clusters = Clusters { host, experiment, prefix: output.prefix() };
        let memory = experiment.reserved_memory(Bytes(load::available_memory()), options.auto_backend);
        // A cluster that waits for its turn would distort the measurement.
        let fixed_jobs = options.jobs.or(options.prepares_next.then_some(1));
        let secrets = secrets::of(experiment);
        let of_progress = secrets.clone();
        Self {
            clusters,
            options,
            output,
            progress: Box::new(move |line| progress(&of_progress.message(line))),
            secrets,
            setup_inputs: Inputs::observe(host, experiment, &options.file, Stage::Setup),
            survey_inputs: Inputs::observe(host, experiment, &options.file, Stage::Survey),
            interrupted,
            jobs: Arc::new(Jobs::new(fixed_jobs, memory.0, host.user_dir.clone())),
            turns: Semaphore::new(fixed_jobs.unwrap_or(jobs::MAX_JOBS)),
            kept_snapshot: OnceLock::new(),
            kept: OnceLock::new(),
            cluster_count: 0.into(),
        }
    }

    /// Runs the test, and writes its report. After an interruption or an error, the report has the runs that had ended.
    pub fn run(&self) -> Report {
        let mut report = Report::new(&self.options.name);
        match self.output.clear() {
            Ok(None) => {}
            Ok(Some(kept)) => (self.progress)(&format!(
                "the last test did not pass; its results are now in {}",
                kept.display()
            )),
            Err(error) => {
                // Writing the report would replace the earlier one.
                report.problems.push(chain(&error));
                return report;
            }
        }
        if let Err(error) = self.test(&mut report) {
            report.is_interrupted = matches!(error, TestError::Aborted(ScenarioError::Interrupted));
            report.problems.push(error.to_string());
        }
        self.clean_up(&mut report);
        secrets::redact_report(&self.secrets, &mut report);
        report.conclude();
        if let Err(error) = self.output.write_report(&report) {
            // A test whose results are missing must not pass.
            report.problems.push(chain(&error));
            report.conclude();
        }
        report
    }

    fn test(&self, report: &mut Report) -> Result<(), TestError> {
        // An earlier test in this directory may have been killed, or have kept a cluster.
        self.remove_clusters(None).map_err(TestError::SetUp)?;

        let Clusters { host, experiment, .. } = self.clusters;
        report.inputs = inputs::digests(host, experiment);
        report.not_checked = experiment.not_checked();
        self.set_up(report)?;
        let of_runs = Inputs::of_runs(experiment);
        self.survey(report)?;
        self.run_seeds(report)?;
        if let Some(change) = Inputs::of_runs(experiment).change_since(&of_runs) {
            report
                .problems
                .push(format!("{change} during the test, so its runs may have tested different things"));
        }
        if self.options.shrinks
            && let Some(failed) = search::most_typical(&report.runs)
        {
            self.shrink(failed, &mut report.smallest)?;
        }
        Ok(())
    }

    /// Adds each run that has ended to the report, and then returns the first error of the others.
    fn run_seeds(&self, report: &mut Report) -> Result<(), ScenarioError> {
        self.start_measuring();
        let has_failed = AtomicBool::new(false);
        let is_over = |deadline| has_failed.load(Ordering::Relaxed) || Instant::now() >= deadline;
        let results = self.in_parallel(&self.options.seeds, |seed, permit| {
            if self.options.deadline.is_some_and(is_over) && *seed != self.options.seeds[0] {
                return None;
            }
            let run = self.run_seed(*seed, permit);
            let goes_on = run.as_ref().is_ok_and(|run| search::failed_checks(run).next().is_none());
            has_failed.fetch_or(!goes_on, Ordering::Relaxed);
            Some(run)
        });
        let mut first_error = None;
        for result in results.into_iter().flatten() {
            match result {
                Ok(run) => report.runs.push(run),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        report.require_assertions(&self.clusters.experiment.scenario);
        report.add_coverage(&self.clusters.experiment.scenario);
        match first_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    fn run_seed(&self, seed: u64, permit: Permit<'_>) -> Result<RunReport, ScenarioError> {
        let schedule = Schedule::new(self.clusters.experiment, seed);
        let run = self.execute(&schedule, seed, Purpose::Seed, permit)?.report;
        (self.progress)(&format!("seed {seed}: {}", run.verdict));
        Ok(run)
    }

    /// Removes everything that is not to be kept. Continues after errors, and adds them to the report.
    fn clean_up(&self, report: &mut Report) {
        if let Err(error) = self.remove_clusters(self.kept.get()) {
            report.problems.push(error.to_string());
        }
        if self.kept_snapshot.get().is_none()
            && let Err(error) = self.clusters.remove_snapshot()
        {
            report.problems.push(error.to_string());
        }
        if let Err(error) = self.output.remove_trials() {
            report.problems.push(chain(&error));
        }
        report.kept = self.kept.get().cloned();
    }

    /// Cannot be interrupted, because it also runs after Ctrl-C.
    fn remove_clusters(&self, kept: Option<&ClusterName>) -> Result<(), LifecycleError> {
        block_on(self.clusters.remove_all(kept)).map_err(LifecycleError::Runtime)?
    }

    /// Removes a cluster, unless it is the first one that has failed and the user wants to keep it.
    async fn release(&self, name: &ClusterName, has_failed: bool) -> Result<(), LifecycleError> {
        // Only the first `set` succeeds, also among concurrent runs.
        let is_kept = has_failed && self.options.keeps && self.kept.set(name.clone()).is_ok();
        if is_kept {
            return Ok(());
        }
        self.clusters.remove(name).await
    }
}
