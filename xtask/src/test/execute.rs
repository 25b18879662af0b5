//! Runs the planned tests in the scheduler's order until the deadline or a signal, and cleans up after those it kills.

use super::{
    Options, Planned, Ran, inputs, process,
    process::Outcome,
    report,
    schedule::{Limits, Queue},
};
use anyhow::{Context, Result};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use stead_testkit::{binaries, needs::Run, state_dirs};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// After this time without a result, the runner lists the running tests.
const SILENCE: Duration = Duration::from_secs(60);

/// How a run ended.
#[derive(Debug, Default)]
pub struct Ended {
    pub ran: Vec<Ran>,
    /// The tests that were killed at the end of the run before any part had failed, each with the time that it had run for.
    pub killed: Vec<Ran>,
    pub is_interrupted: bool,
}

/// Runs the tests, and passes each result to `record` as the test ends.
pub fn run(
    planned: &[Arc<Planned>],
    options: &Options,
    deadline: Option<std::time::Instant>,
    record: impl FnMut(&Ran) -> Result<()>,
) -> Result<Ended> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(run_until_stopped(planned, options, deadline.map(Instant::from), record))?;
    if ended.is_interrupted || deadline.is_some() {
        remove_abandoned_clusters(planned);
    }
    Ok(ended)
}

async fn run_until_stopped(
    planned: &[Arc<Planned>],
    options: &Options,
    deadline: Option<Instant>,
    mut record: impl FnMut(&Ran) -> Result<()>,
) -> Result<Ended> {
    let limits = Limits::here();
    let total = planned.len();
    println!("test: {total} tests, {} CPUs, {} MiB for engines", limits.cpus, limits.memory_mib);
    let mut queue = Queue::new(planned.iter().map(|p| p.demand.clone()).collect(), limits);
    let mut running = JoinSet::new();
    let mut started = BTreeMap::new();
    let mut ended = Ended::default();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let cancel = watch::Sender::new(());
    let seconds_left = || deadline.map_or(f64::INFINITY, |at| (at - Instant::now()).as_secs_f64());
    for plan in planned.iter().filter(|plan| plan.demand.expected_s > seconds_left()) {
        println!(
            "test: {} needs a budget of at least {:.0} s",
            plan.test.full_name(),
            plan.demand.expected_s
        );
    }
    while !ended.is_interrupted {
        while let Some(n) = queue.next(seconds_left()) {
            started.insert(n, Instant::now());
            let ran = Ran::unfinished(planned[n].clone(), &options.out);
            let test = run_one(ran, options.run, options.deny_skips, cancel.subscribe());
            running.spawn(async move { (n, test.await) });
        }
        tokio::select! {
            done = running.join_next() => {
                let Some(done) = done else { break };
                let (n, ran) = done.context("a test's task ended early")?;
                queue.ended(n);
                record(&ran)?;
                report::progress(&ran, ended.ran.len() + 1, total);
                ended.ran.push(ran);
            }
            () = sleep(SILENCE) => for n in queue.running() {
                println!("...  {:>6} s  {}", started[&n].elapsed().as_secs(), planned[n].test.full_name());
            },
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => break,
            _ = interrupt.recv() => ended.is_interrupted = true,
            _ = terminate.recv() => ended.is_interrupted = true,
        }
    }
    cancel.send_replace(());
    for (_, ran) in running.join_all().await {
        println!("test: killed {}", ran.plan.test.full_name());
        if ran.parts.iter().any(|part| matches!(part.outcome, Outcome::Failed(_))) {
            record(&ran)?;
            report::progress(&ran, ended.ran.len() + 1, total);
            ended.ran.push(ran);
        } else {
            ended.killed.push(ran);
        }
    }
    Ok(ended)
}

/// Builds a test's inputs and runs it. The time for the inputs counts neither for the duration nor for the timeout.
async fn run_one(mut ran: Ran, run: Run, deny_skips: bool, mut cancelled: watch::Receiver<()>) -> Ran {
    let Planned { test, demand } = &*ran.plan;
    let provided = tokio::select! {
        provided = inputs::provide(&test.needs.inputs, &ran.output) => provided,
        _ = cancelled.changed() => return ran,
    };
    match provided {
        Ok(inputs) => {
            let started = Instant::now();
            ran.outcome =
                process::run(test, run, &inputs, demand.timeout, &ran.output, cancelled.changed()).await;
            ran.seconds = started.elapsed().as_secs_f64();
            ran.parts = process::parts(&report::text(&ran.output));
        }
        Err(outcome) => ran.outcome = outcome,
    }
    if deny_skips {
        ran.outcome.deny_skip();
        ran.parts.iter_mut().for_each(|part| part.outcome.deny_skip());
    }
    ran
}

fn remove_abandoned_clusters(planned: &[Arc<Planned>]) {
    let mut candidates = planned.iter().map(|plan| binaries::path_for(&plan.test.binary.file, "stead"));
    let Some(stead) = candidates.find(|path| path.exists()) else { return };
    for (dir, _lock) in state_dirs::abandoned() {
        println!("test: removing {}", dir.display());
        state_dirs::remove(&stead, &dir).iter().for_each(|error| eprintln!("test: {error}"));
    }
}
