//! The test runner. It runs each test in its own process, longest first. Tests that need the same exclusive resource
//! never run at the same time.
//!
//! Tests declare their needs with `#[stead_test]`. There are no retries: a flaky test is a failing test.

mod binaries;
mod budget;
mod process;
mod report;
mod schedule;

use anyhow::{Context, Result, bail};
use binaries::Test;
use budget::Budget;
use clap::Args;
use process::{Outcome, Part};
use schedule::{Limits, Queue};
use std::{collections::BTreeMap, path::PathBuf, process::ExitCode, sync::Arc, time::Instant};
use stead_testkit::needs::Run;
use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinSet,
};

/// Options of `cargo xtask test`.
#[derive(Debug, Args)]
pub struct Options {
    /// Run only tests whose full name (`crate::module::test`) contains one of these strings.
    filters: Vec<String>,
    /// Which tests to run: fast, standard, long or hosts.
    #[arg(long, default_value = "standard", value_parser = parse_run)]
    run: Run,
    /// Fail every skipped test whose reason is not allowed in CI.
    #[arg(long)]
    deny_skips: bool,
    /// Profile to build the tests in.
    #[arg(long, default_value = "dev")]
    profile: String,
    /// The Cargo manifests of the workspaces whose tests are run.
    #[arg(long = "manifest-path", default_value = "Cargo.toml")]
    manifests: Vec<PathBuf>,
    /// List the tests with their tiers and expected durations, without running them.
    #[arg(long)]
    list: bool,
    /// Directory for the results and each test's output.
    #[arg(long, default_value = "build/test")]
    out: PathBuf,
}

fn parse_run(name: &str) -> Result<Run> {
    Run::ALL.into_iter().find(|run| run.name() == name).context("expected fast, standard, long or hosts")
}

/// A test that has not run yet.
#[derive(Debug)]
struct Planned {
    test: Test,
    budget: Budget,
}

/// A finished test.
#[derive(Debug)]
struct Ran {
    plan: Arc<Planned>,
    seconds: f64,
    outcome: Outcome,
    /// The file that holds the test's output.
    output: PathBuf,
    /// The test's parts, each of which counts as a test.
    parts: Vec<Part>,
}

/// Builds and runs the tests. The exit code is a failure if any test failed.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mut tests = Vec::new();
    for manifest in &options.manifests {
        tests.extend(binaries::build(manifest, &options.profile, options.run)?);
    }
    tests.retain(|test| test.needs.belongs_to(options.run));
    tests.retain(|t| {
        options.filters.is_empty() || options.filters.iter().any(|f| t.full_name().contains(f.as_str()))
    });
    if tests.is_empty() {
        bail!("no test of the {} run matches the filters", options.run.name());
    }
    let expected = report::expected(&options.out)?;
    let planned: Vec<Planned> = tests
        .into_iter()
        .map(|test| {
            let mut budget = Budget::new(&test.needs, options.run);
            if let Some(seconds) = expected.get(&test.full_name()) {
                budget.expected_s = *seconds;
            }
            Planned { test, budget }
        })
        .collect();
    if options.list {
        for p in &planned {
            println!("{:<10} {:>7.2} s  {}", p.budget.tier.name(), p.budget.expected_s, p.test.full_name());
        }
        return Ok(ExitCode::SUCCESS);
    }
    std::fs::create_dir_all(options.out.join("output"))
        .with_context(|| format!("cannot create {}", options.out.display()))?;
    let started = Instant::now();
    let ran = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(run_all(planned, options))?;
    report::write(&options.out, &ran)?;
    print!("{}", report::summary(&ran, started.elapsed().as_secs_f64()));
    let [_, failed, _] = report::tally(&ran);
    Ok(if failed > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Runs all tests, or stops early on SIGINT or SIGTERM.
async fn run_all(planned: Vec<Planned>, options: &Options) -> Result<Vec<Ran>> {
    let &Options { run, deny_skips, ref out, .. } = options;
    let planned: Vec<Arc<Planned>> = planned.into_iter().map(Arc::new).collect();
    let limits = Limits::here();
    let total = planned.len();
    println!("test: {total} tests, {} CPUs, {} MiB for engines", limits.cpus, limits.memory_mib);
    let mut queue = Queue::new(planned.iter().map(|p| p.budget.clone()).collect(), limits);
    let mut running: JoinSet<(usize, Ran)> = JoinSet::new();
    let mut ran = Vec::with_capacity(total);
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    loop {
        while let Some(n) = queue.next() {
            let plan = planned[n].clone();
            let output = out.join("output").join(format!("{}.log", plan.test.full_name().replace("::", ".")));
            running.spawn(async move {
                let started = Instant::now();
                let mut outcome = process::run(&plan.test, run, plan.budget.timeout, &output).await;
                let seconds = started.elapsed().as_secs_f64();
                let mut parts = process::parts(&report::text(&output));
                if deny_skips {
                    outcome.deny_skip();
                    parts.iter_mut().for_each(|part| part.outcome.deny_skip());
                }
                (n, Ran { plan, seconds, outcome, output, parts })
            });
        }
        tokio::select! {
            done = running.join_next() => {
                let Some(done) = done else { return Ok(ran) };
                let (n, done) = done.context("a test's task ended early")?;
                queue.ended(n);
                ran.push(done);
                report::progress(ran.last(), ran.len(), total);
            }
            // Dropping the set kills the running tests.
            _ = interrupt.recv() => bail!("interrupted after {} of {total} tests", ran.len()),
            _ = terminate.recv() => bail!("terminated after {} of {total} tests; running: {}", ran.len(), names(&planned, &queue)),
        }
    }
}

fn names(planned: &[Arc<Planned>], queue: &Queue) -> String {
    let names: Vec<String> = queue.running().map(|n| planned[n].test.full_name()).collect();
    names.join(", ")
}

/// Durations in seconds, keyed by full test name.
type Durations = BTreeMap<String, f64>;
