//! The test runner. It runs each test in its own process, as many at once as their declared needs allow.
//!
//! Tests declare their needs with `#[stead_test]`. There are no retries: a flaky test is a failing test.

mod area;
mod binaries;
mod demand;
mod execute;
mod git;
mod inputs;
pub mod matrix;
mod order;
mod process;
mod report;
pub mod results;
mod schedule;

use anyhow::{Context, Result, ensure};
use binaries::Test;
use clap::Args;
use demand::Demand;
use jiff::Timestamp;
use order::Shard;
use process::{Outcome, Part};
use results::{Latest, Results, Verdict};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};
use stead_testkit::needs::Run;

/// The exit code of a run that a signal stopped before its end.
const INTERRUPTED: u8 = 130;

/// Options of `cargo xtask test`.
#[derive(Debug, Args)]
pub struct Options {
    /// Run only tests whose full name (`crate::module::test`) contains one of these strings.
    filters: Vec<String>,
    /// Which tests to run: quick, rest, standard (both of these), long, soak or hosts.
    #[arg(long, default_value = "standard", value_parser = parse_run)]
    run: Run,
    /// Fail every skipped test whose reason is not allowed in CI.
    #[arg(long)]
    deny_skips: bool,
    /// Record each result in this file, and start with the tests that it shows to be the most urgent.
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// Start no test that is expected to end after this many seconds, and kill those that still run then.
    #[arg(long, value_name = "SECONDS")]
    budget: Option<u32>,
    /// Run one part of the tests, such as 2/5.
    #[arg(long)]
    shard: Option<Shard>,
    /// Profile to build the tests in.
    #[arg(long, default_value = "dev")]
    profile: String,
    /// The Cargo manifests of the workspaces whose tests are run.
    #[arg(long = "manifest-path", default_value = "Cargo.toml")]
    manifests: Vec<PathBuf>,
    /// List the tests in their order, with their tiers and expected durations, without running them.
    #[arg(long)]
    list: bool,
    /// Directory for the reports and each test's output.
    #[arg(long, default_value = "build/test")]
    out: PathBuf,
}

fn parse_run(name: &str) -> Result<Run> {
    let known = Run::ALL.into_iter().find(|run| run.name() == name);
    known.with_context(|| format!("expected one of {}", Run::ALL.map(Run::name).join(", ")))
}

/// A test that has not run yet.
#[derive(Debug)]
struct Planned {
    test: Test,
    demand: Demand,
}

/// A test that was started.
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
    fn unfinished(plan: Arc<Planned>, out: &Path) -> Self {
        let output = out.join("output").join(format!("{}.log", plan.test.full_name().replace("::", ".")));
        Self { plan, seconds: 0.0, outcome: Outcome::Failed("unfinished".into()), output, parts: Vec::new() }
    }
}

/// Builds and runs the tests. The exit code is a failure if any test failed.
pub fn run(options: &Options) -> Result<ExitCode> {
    let deadline = options.budget.map(|seconds| Instant::now() + Duration::from_secs(seconds.into()));
    let built_commit = git::clean_commit();
    let mut tests = Vec::new();
    for manifest in &options.manifests {
        tests.extend(binaries::build(manifest, &options.profile)?);
    }
    std::fs::create_dir_all(options.out.join("output"))
        .with_context(|| format!("cannot create {}", options.out.display()))?;
    let results = options.results.as_deref().map(|file| declare(file, &tests, options.run)).transpose()?;
    let planned = Vec::from_iter(plan(tests, results.as_ref(), options)?.into_iter().map(Arc::new));
    if options.list {
        for p in &planned {
            println!("{:<10} {:>7.2} s  {}", p.demand.tier.name(), p.demand.expected_s, p.test.full_name());
        }
        return Ok(ExitCode::SUCCESS);
    }
    let recording = options
        .results
        .as_deref()
        .zip(built_commit.filter(|commit| git::clean_commit().as_ref() == Some(commit)));
    let warn_unless_recording = || {
        if results.is_some() && recording.is_none() {
            println!(
                "test: results are not recorded, because the checkout differs from its commit, or changed during the build"
            );
        }
    };
    warn_unless_recording();
    let started = Instant::now();
    let ended = execute::run(&planned, options, deadline, |ran| {
        let Some((file, commit)) = &recording else { return Ok(()) };
        let latest = Latest::new(ran, commit, Timestamp::now());
        Results::update(file, |results| results.record(&ran.plan.test.full_name(), latest)).map(drop)
    })?;
    report::write(&options.out, &ended)?;
    print!("{}", report::summary(&ended.ran, started.elapsed().as_secs_f64()));
    if ended.ran.len() < planned.len() {
        let cause = if ended.is_interrupted { "interrupted" } else { "out of time" };
        println!("{cause} after {} of {} tests", ended.ran.len(), planned.len());
    }
    if let Some(file) = &options.results {
        print!("\n{}\n{}", file.display(), Results::read(file)?.report(Timestamp::now()));
    }
    warn_unless_recording();
    let [_, failed, _] = report::tally(&ended.ran);
    ensure!(
        ended.is_interrupted || planned.is_empty() || !ended.ran.is_empty(),
        "no test ended within the budget; the output of the killed tests is in {}",
        options.out.join("output").display()
    );
    Ok(if ended.is_interrupted { INTERRUPTED } else { u8::from(failed > 0) }.into())
}

/// Brings the list of tests in a results file up to date. The long and the host tests share a file.
fn declare(file: &Path, tests: &[Test], run: Run) -> Result<Results> {
    let runs = if matches!(run, Run::Long | Run::Hosts) { &[Run::Long, Run::Hosts][..] } else { &[run] };
    let listed = tests.iter().filter(|test| runs.iter().any(|run| test.needs.belongs_to(*run)));
    let row = |test: &Test| (test.full_name(), results::group(&test.full_name(), test.needs.tier));
    Results::update(file, |results| results.declare(listed.map(row)))
}

/// Returns the selected tests in the order in which they should start.
fn plan(mut tests: Vec<Test>, results: Option<&Results>, options: &Options) -> Result<Vec<Planned>> {
    tests.retain(|test| test.needs.belongs_to(options.run));
    for filter in &options.filters {
        let is_found = tests.iter().any(|test| test.full_name().contains(filter));
        ensure!(is_found, "no test of the {} run matches {filter:?}", options.run.name());
    }
    tests.retain(|t| options.filters.is_empty() || options.filters.iter().any(|f| t.full_name().contains(f)));
    let measured_here = report::measured_durations(&options.out);
    let committed = report::read_durations(Path::new("tools/durations.json"))?;
    let with_demand = |test: Test| {
        let name = test.full_name();
        let passed = results.and_then(|r| r.latest(&name)).filter(|latest| latest.outcome == Verdict::Passed);
        let known = [
            measured_here.get(&name).copied(),
            passed.map(|l| l.seconds.into()),
            committed.get(&name).copied(),
        ];
        let mut demand = Demand::new(&test.needs, options.run);
        demand.expected_s = known.into_iter().flatten().next().unwrap_or(demand.expected_s);
        Planned { test, demand }
    };
    let mut planned = Vec::from_iter(tests.into_iter().map(with_demand));
    if let Some(shard) = options.shard {
        planned = shard.select(planned);
    }
    order::longest_first(&mut planned);
    if let Some(results) = results {
        order::most_urgent_first(&mut planned, results, git::changed_since);
    }
    Ok(planned)
}

/// Durations in seconds, keyed by full test name.
type Durations = BTreeMap<String, f64>;

#[cfg(test)]
impl Planned {
    /// Returns the test `p::it::NAME`.
    fn example(name: &str, tier: stead_testkit::needs::Tier) -> Self {
        let binary = binaries::Binary {
            package: "p".into(),
            dir: "/".into(),
            workspace: "/".into(),
            file: "/b".into(),
            integration: Some("it".into()),
        };
        let needs = stead_testkit::needs::Needs::new(tier);
        let demand = Demand::new(&needs, Run::Standard);
        Self { test: Test { binary: Arc::new(binary), name: name.into(), needs }, demand }
    }
}
