//! The test runner. It runs each test in its own process, longest first. Tests that need the same exclusive resource
//! never run at the same time.
//!
//! Tests declare their needs with `#[stead_test]`. There are no retries: a flaky test is a failing test.

mod binaries;
mod budget;
mod execute;
mod journal;
mod process;
mod report;
mod schedule;

use anyhow::{Context, Result, bail};
use binaries::Test;
use budget::Budget;
use clap::Args;
use journal::{Entry, Journal, Subject};
use process::{Outcome, Part};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Instant,
};
use stead_testkit::{binaries::DIR_VARIABLE, needs::Run};

/// The exit code of a run that a signal stopped before its end.
const INTERRUPTED: u8 = 130;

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
    /// Continue the last run in --out, which must be of the same commit. Tests that passed or failed are not repeated.
    #[arg(long, conflicts_with = "list")]
    resume: bool,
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

impl Planned {
    fn output_file(&self, out: &Path) -> PathBuf {
        out.join("output").join(format!("{}.log", self.test.full_name().replace("::", ".")))
    }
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

impl Ran {
    fn new(plan: Arc<Planned>, Entry { seconds, outcome, parts, .. }: Entry, out: &Path) -> Self {
        Self { output: plan.output_file(out), plan, seconds, outcome, parts }
    }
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
    let (mut journal, mut recorded) = open_journal(options)?;
    let total = planned.len();
    let (mut ran, mut pending) = (Vec::new(), Vec::new());
    for plan in planned.into_iter().map(Arc::new) {
        match recorded.remove(&plan.test.full_name()) {
            Some(entry) => ran.push(Ran::new(plan, entry, &options.out)),
            None => pending.push(plan),
        }
    }
    if options.resume {
        println!("test: resuming after {} of {total} tests", ran.len());
    }
    let started = Instant::now();
    ran.extend(execute::run(&pending, options, &mut journal)?);
    report::write(&options.out, &ran)?;
    print!("{}", report::summary(&ran, started.elapsed().as_secs_f64()));
    if ran.len() < total {
        println!(
            "interrupted after {} of {total} tests; to continue, add --resume, or RESUME=1 for make",
            ran.len()
        );
        return Ok(INTERRUPTED.into());
    }
    let [_, failed, _] = report::tally(&ran);
    Ok(if failed > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Returns the run's journal, and the results of the run that it resumes.
fn open_journal(options: &Options) -> Result<(Journal, BTreeMap<String, Entry>)> {
    let mut settings = format!("--run {} --profile {}", options.run.name(), options.profile);
    settings.extend(options.deny_skips.then_some(" --deny-skips"));
    settings.extend(std::env::var(DIR_VARIABLE).map(|dir| format!(" and {DIR_VARIABLE}={dir}")));
    let subject = Subject { commit: journal::clean_commit(), settings };
    let path = options.out.join("results.jsonl");
    if options.resume {
        Journal::resume(&path, &subject).with_context(|| format!("cannot resume {}", path.display()))
    } else {
        Ok((Journal::create(&path, &subject)?, BTreeMap::new()))
    }
}

/// Durations in seconds, keyed by full test name.
type Durations = BTreeMap<String, f64>;
