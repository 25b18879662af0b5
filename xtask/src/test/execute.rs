//! Runs the planned tests in the scheduler's order, and cleans up after an interruption.

use super::{
    Options, Planned, Ran,
    journal::{Entry, Journal},
    process, report,
    schedule::{Limits, Queue},
};
use anyhow::{Context, Result};
use std::{sync::Arc, time::Instant};
use stead_testkit::{binaries, state_dirs};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};

/// Runs the tests and records their results. After SIGINT or SIGTERM, returns only the tests that had ended.
pub fn run(planned: &[Arc<Planned>], options: &Options, journal: &mut Journal) -> Result<Vec<Ran>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ran = runtime.block_on(run_until_signal(planned, options, journal))?;
    if ran.len() < planned.len() {
        remove_abandoned_clusters(planned);
    }
    Ok(ran)
}

async fn run_until_signal(
    planned: &[Arc<Planned>],
    options: &Options,
    journal: &mut Journal,
) -> Result<Vec<Ran>> {
    let &Options { run, deny_skips, ref out, .. } = options;
    let limits = Limits::here();
    let total = planned.len();
    println!("test: {total} tests, {} CPUs, {} MiB for engines", limits.cpus, limits.memory_mib);
    let mut queue = Queue::new(planned.iter().map(|p| p.budget.clone()).collect(), limits);
    let mut running: JoinSet<(usize, Entry)> = JoinSet::new();
    let mut ran = Vec::with_capacity(total);
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let cancel = watch::Sender::new(());
    loop {
        while let Some(n) = queue.next() {
            let (plan, mut cancelled) = (planned[n].clone(), cancel.subscribe());
            let output = plan.output_file(out);
            running.spawn(async move {
                let started = Instant::now();
                let mut outcome =
                    process::run(&plan.test, run, plan.budget.timeout, &output, cancelled.changed()).await;
                let seconds = started.elapsed().as_secs_f64();
                let mut parts = process::parts(&report::text(&output));
                if deny_skips {
                    outcome.deny_skip();
                    parts.iter_mut().for_each(|part| part.outcome.deny_skip());
                }
                (n, Entry { name: plan.test.full_name(), seconds, outcome, parts })
            });
        }
        tokio::select! {
            done = running.join_next() => {
                let Some(done) = done else { return Ok(ran) };
                let (n, entry) = done.context("a test's task ended early")?;
                queue.ended(n);
                journal.record(&entry)?;
                ran.push(Ran::new(planned[n].clone(), entry, out));
                report::progress(ran.last(), ran.len(), total);
            }
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
        }
    }
    cancel.send_replace(());
    running.join_all().await;
    for n in queue.running() {
        println!("test: killed {}", planned[n].test.full_name());
    }
    Ok(ran)
}

fn remove_abandoned_clusters(planned: &[Arc<Planned>]) {
    let mut candidates = planned.iter().map(|plan| binaries::path_for(&plan.test.binary.file, "stead"));
    let Some(stead) = candidates.find(|path| path.exists()) else { return };
    for (dir, _lock) in state_dirs::abandoned() {
        println!("test: removing {}", dir.display());
        state_dirs::remove(&stead, &dir).iter().for_each(|error| eprintln!("test: {error}"));
    }
}
