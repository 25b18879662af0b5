//! One `stead test`: the set-up, a run for each seed, the shrinking of the first failure, and the clean-up.
//!
//! Each run has its own thread, so that the start of one cluster does not delay the probes of another.

use crate::{
    Experiment, OutputDir, Scenario, ScenarioError,
    checks::{Finding, Verdict},
    file::Workload,
    history::History,
    output,
    report::{Report, RunReport, Smallest, logs},
    run::{self, Journal, Shell, clusters::Clusters},
    schedule::Schedule,
    shrink::shrink,
};
use std::{
    path::{Path, PathBuf},
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
};
use stead_cluster::{Events, Host, support};
use stead_model::ClusterName;
use stead_os::chain;
use tokio::sync::watch;

/// The most runs that shrinking takes, and how often its result is run to see how reliably it fails.
const MAX_SHRINK_RUNS: usize = 40;
const CONFIRMATIONS: usize = 5;

#[derive(Debug, Clone)]
pub struct Options {
    /// The scenario's file, as the user named it.
    pub name: String,
    pub seeds: Vec<u64>,
    /// How many runs happen at once.
    pub jobs: usize,
    /// Whether the cluster of the first run that does not pass is kept.
    pub keeps: bool,
    pub shrinks: bool,
}

pub struct Session<'a> {
    clusters: Clusters<'a>,
    options: &'a Options,
    output: &'a OutputDir,
    progress: &'a (dyn Fn(&str) + Sync),
    interrupted: watch::Receiver<bool>,
    kept: OnceLock<ClusterName>,
    has_confirmed: AtomicBool,
    cluster_count: AtomicUsize,
}

/// Why a schedule is run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Seed,
    /// Only the findings matter.
    Trial,
    /// Only the first confirmation that fails writes its results.
    Confirmation,
}

impl<'a> Session<'a> {
    /// `progress` gets lines for the user. Setting `interrupted` ends the session, which still cleans up.
    pub fn new(
        host: &'a Host,
        experiment: &'a Experiment,
        options: &'a Options,
        output: &'a OutputDir,
        progress: &'a (dyn Fn(&str) + Sync),
        interrupted: watch::Receiver<bool>,
    ) -> Self {
        let clusters = Clusters { host, experiment, prefix: output.prefix() };
        Self {
            clusters,
            options,
            output,
            progress,
            interrupted,
            kept: OnceLock::new(),
            has_confirmed: false.into(),
            cluster_count: 0.into(),
        }
    }

    /// Runs the test, and writes its report. After an interruption or an error, the report has the runs that had ended.
    pub fn run(&self) -> Report {
        let mut report = Report::new(&self.options.name);
        let tested = self.output.clear().and_then(|()| self.test(&mut report));
        report.is_interrupted = matches!(tested, Err(ScenarioError::Interrupted));
        report.problems.extend(tested.err().map(|e| chain(&e)));
        report.problems.extend(block_on(self.clusters.remove_all(self.kept.get())).err());
        report.kept = self.kept.get().cloned();
        report.conclude();
        report.problems.extend(self.output.write_report(&report).err().map(|e| chain(&e)));
        report.conclude();
        report
    }

    fn test(&self, report: &mut Report) -> Result<(), ScenarioError> {
        if let Err(reason) =
            block_on(self.clusters.remove_all(None)).map_or_else(|e| Ok(Err(e)), |()| self.set_up())?
        {
            report.problems.push(format!("the set-up failed: {reason}"));
            return Ok(());
        }
        let experiment = self.clusters.experiment;
        let results = self.in_parallel(&self.options.seeds, |seed| {
            let run = self.execute(&Schedule::new(experiment, *seed), *seed, Purpose::Seed)?;
            (self.progress)(&format!("seed {seed}: {}", run.verdict));
            Ok(run)
        });
        let (runs, errors): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
        report.runs.extend(runs.into_iter().flatten());
        errors.into_iter().try_for_each(|error| error.map(drop))?;
        if let Some(failed) = report.runs.iter().find(|run| run.verdict == Verdict::Failed)
            && self.options.shrinks
        {
            self.shrink(failed, &mut report.smallest)?;
        }
        Ok(())
    }

    fn set_up(&self) -> Result<Result<(), String>, ScenarioError> {
        let Some(snapshot) = self.clusters.snapshot() else { return Ok(Ok(())) };
        let progress = |text: &str| (self.progress)(&format!("setup: {text}"));
        let journal = Journal::new(History::new(0, Vec::new()), &progress);
        let result = self.unless_interrupted(async {
            let name = self.clusters.name("setup")?;
            let captured = self.clusters.capture(&name, &snapshot, &journal).await;
            self.release(&name, captured.is_err()).await?;
            captured
        });
        self.output
            .write(Path::new("setup").join(output::LOG), &String::from_utf8_lossy(&journal.log.borrow()))?;
        result
    }

    /// Removes a cluster, unless it is the first one that has failed and the user wants to keep it.
    async fn release(&self, name: &ClusterName, has_failed: bool) -> Result<(), String> {
        match has_failed && self.options.keeps && self.kept.set(name.clone()).is_ok() {
            true => Ok(()),
            false => self.clusters.remove(name).await,
        }
    }

    /// Runs a schedule on a new cluster.
    fn execute(&self, schedule: &Schedule, seed: u64, purpose: Purpose) -> Result<RunReport, ScenarioError> {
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

    /// Sets `result` also if the search is interrupted.
    fn shrink(&self, failed: &RunReport, result: &mut Option<Smallest>) -> Result<(), ScenarioError> {
        let (experiment, seed) = (self.clusters.experiment, failed.seed);
        let is_same = |found: &Finding| {
            let mut before = failed.findings.iter();
            found.verdict == Verdict::Failed
                && before.any(|own| own.verdict == Verdict::Failed && own.check == found.check)
        };
        let recurs = |run: &RunReport| run.findings.iter().any(is_same);
        let (schedule, mut trials, mut error) = (Schedule::new(experiment, seed), 0, None);
        let faults_before = schedule.faults.len();
        (self.progress)(&format!("shrinking the faults of seed {seed}; Ctrl-C keeps the results so far"));
        let schedule = shrink(schedule, &failed.suspects(), |candidates| {
            for (number, batch) in candidates.chunks(self.options.jobs).enumerate() {
                if trials >= MAX_SHRINK_RUNS || error.is_some() {
                    break;
                }
                trials += batch.len();
                let runs = self.in_parallel(batch, |candidate| {
                    let has_recurred = recurs(&self.execute(candidate, seed, Purpose::Trial)?);
                    let outcome = if has_recurred { "fails" } else { "does not fail" };
                    (self.progress)(&format!("shrinking: {}: {outcome}", candidate.summary()));
                    Ok(has_recurred)
                });
                match runs.into_iter().collect::<Result<Vec<bool>, _>>() {
                    Ok(runs) if let Some(at) = runs.iter().position(|has_recurred| *has_recurred) => {
                        return Some(number * self.options.jobs + at);
                    }
                    Ok(_) => {}
                    Err(e) => error = Some(e),
                }
            }
            None
        });
        let scenario = Scenario {
            directory: Some(self.output.route_to(&experiment.directory)),
            duration: Some(schedule.duration),
            faults: schedule.faults.clone(),
            random: None,
            ..experiment.scenario.clone()
        };
        let comment =
            format!("# The smallest scenario that failed as seed {seed} did. Run it with --seed {seed}.\n");
        self.output.write(output::SMALLEST, &(comment + &scenario.to_yaml()))?;
        let file = self.output.path.join(output::SMALLEST);
        let smallest = result.insert(Smallest {
            seed,
            file,
            faults_before,
            schedule,
            trials,
            failures: 0,
            runs: 0,
            run: None,
        });
        error.map_or(Ok(()), Err)?;
        (self.progress)(&format!("running the smallest scenario {CONFIRMATIONS} times"));
        for run in self.in_parallel(&[Purpose::Confirmation; CONFIRMATIONS], |purpose| {
            self.execute(&smallest.schedule, seed, *purpose)
        }) {
            let run = run?;
            smallest.runs += 1;
            smallest.failures += usize::from(recurs(&run));
            if run.has_files {
                smallest.run = Some(run);
            }
        }
        Ok(())
    }

    /// Returns the result of `work` for each item, in order.
    fn in_parallel<I: Sync, T: Send>(&self, items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
        let next = AtomicUsize::new(0);
        let worker = || {
            let indexes = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            Vec::from_iter(indexes.map_while(|at| Some((at, work(items.get(at)?)))))
        };
        let mut results: Vec<(usize, T)> = thread::scope(|scope| {
            let start = |_| thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, worker).ok();
            let threads = Vec::from_iter((1..self.options.jobs.min(items.len())).filter_map(start));
            let own = worker();
            let others = threads
                .into_iter()
                .flat_map(|thread| thread.join().unwrap_or_else(|e| std::panic::resume_unwind(e)));
            own.into_iter().chain(others).collect()
        });
        results.sort_by_key(|(at, _)| *at);
        results.into_iter().map(|(_, result)| result).collect()
    }

    fn unless_interrupted<T>(&self, work: impl Future<Output = T>) -> Result<T, ScenarioError> {
        let mut interrupted = self.interrupted.clone();
        let finished = block_on(async {
            Ok(tokio::select! {
                biased;
                Ok(_) = interrupted.wait_for(|is_set| *is_set) => None,
                result = Box::pin(work) => Some(result),
            })
        });
        finished.map_err(ScenarioError::Runtime)?.ok_or(ScenarioError::Interrupted)
    }
}

/// The stack of a thread that runs clusters. It is that of a main thread, because their futures are large.
pub const STACK_BYTES: usize = 8 << 20;

/// Does not wait for blocking tasks that `work` has abandoned. Those that change a cluster hold its lock.
fn block_on<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|e| e.to_string())?;
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    result
}
