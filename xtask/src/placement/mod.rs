//! Implements `cargo xtask placement`, which compares the planner with baseline rules on synthetic and recorded
//! clusters. Run it in release mode.
//!
//! The goals for these measurements are in the `placement` benchmark.

mod baselines;
pub mod workloads;

use crate::bench::measure::{median, seconds};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::{fs, path::Path, time::Instant};
use stead_placement::{Plan, Policy, Snapshot, check, loss::losses, plan};

/// The result of one rule on one cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct Outcome {
    pub rule: String,
    /// The imbalance divided by its proven lower bound, so 1 is optimal.
    pub over_bound: f64,
    /// The number of placement rule violations that remain.
    pub violations: usize,
    /// The number of instance pairs that break their placement group's rule, such as two instances of a spread group
    /// that share a member.
    pub pairs: u64,
    pub moves: usize,
}

/// The results of all rules on one cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct Comparison {
    pub cluster: String,
    /// The initial state, followed by the result of each rule.
    pub outcomes: Vec<Outcome>,
}

/// The planning and checking times for one cluster, with one entry per run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Seconds {
    pub plan: Vec<f64>,
    pub check: Vec<f64>,
}

/// The output of `cargo xtask placement`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Measured {
    /// Timings for 1,000 members and 20,000 instances.
    pub large: Seconds,
    /// Timings for 3,000 members and 60,000 instances.
    pub huge: Seconds,
    /// Timings for both sizes with [`workloads::skewed`] and the default policy.
    pub skewed: [Seconds; 2],
    /// The seconds to check every member's loss, and to plan, for 100 members and 2,000 instances.
    pub losses: [f64; 2],
    /// The imbalance of the 1,000-member cluster after its plan. 1 is perfectly balanced.
    pub imbalance: f64,
    /// A proven lower bound on the imbalance.
    pub bound: f64,
    pub comparisons: Vec<Comparison>,
}

/// Returns a policy whose imbalance tolerance is as tight as the benchmark's goal, so that the planner has to search
/// for improvements.
fn policy() -> Policy {
    Policy { tolerance_percent: 2, least_gain_percent: 0, ..Policy::default() }
}

/// Runs the measurements and prints them as JSON. Fails if any plan does not pass the checker.
pub fn run(recorded: &Path, runs: usize) -> Result<()> {
    let policy = policy();
    let (large, last) = timed(&workloads::large(1000), &policy, runs)?;
    let (huge, _) = timed(&workloads::large(3000), &policy, 1)?;
    let skewed =
        |members| timed(&workloads::skewed(members), &Policy::default(), runs).map(|(seconds, _)| seconds);
    let skewed = [skewed(1000)?, skewed(3000)?];
    let mut comparisons = Vec::new();
    for (name, snapshot, extra) in workloads::ten() {
        comparisons.push(compare(&name, &snapshot, &Policy { drain: extra, ..policy.clone() })?);
    }
    for file in snapshots(recorded)? {
        let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let snapshot = Snapshot::from_json(&file.display().to_string(), &text)?;
        let name = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        comparisons.push(compare(&name, &snapshot, &policy)?);
    }
    let i = last.report.imbalance;
    let measured = Measured {
        large,
        huge,
        skewed,
        losses: timed_losses(runs)?,
        imbalance: i.after_ppm as f64 / 1e6,
        bound: i.bound_ppm as f64 / 1e6,
        comparisons,
    };
    println!("{}", serde_json::to_string(&measured)?);
    Ok(())
}

/// Plans and checks a cluster `runs` times. Returns the timings and the plan.
fn timed(snapshot: &Snapshot, policy: &Policy, runs: usize) -> Result<(Seconds, Plan)> {
    let mut seconds = Seconds::default();
    let mut last = None;
    for _ in 0..runs {
        let started = Instant::now();
        let result = plan(snapshot, policy)?;
        seconds.plan.push(started.elapsed().as_secs_f64());
        let started = Instant::now();
        checked("a large cluster", snapshot, policy, &result)?;
        seconds.check.push(started.elapsed().as_secs_f64());
        last = Some(result);
    }
    Ok((seconds, last.context("--runs must be at least 1")?))
}

fn timed_losses(runs: usize) -> Result<[f64; 2]> {
    let (snapshot, policy) = (workloads::large(100), Policy::default());
    let once = |_| seconds(|| Ok(losses(&snapshot, &policy)?));
    let all = (0..runs).map(once).collect::<Result<_>>()?;
    Ok([median(all), median(timed(&snapshot, &policy, runs)?.0.plan)])
}

/// Returns the recorded snapshot files, sorted by name. A missing directory yields an empty list.
fn snapshots(dir: &Path) -> Result<Vec<std::path::PathBuf>> {
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let mut files: Vec<_> = fs::read_dir(dir)
        .with_context(|| format!("cannot read {}", dir.display()))?
        .map(|entry| entry.map(|e| e.path()))
        .collect::<std::io::Result<_>>()?;
    files.retain(|f| f.extension().is_some_and(|e| e == "json"));
    files.sort();
    Ok(files)
}

fn checked(name: &str, snapshot: &Snapshot, policy: &Policy, result: &Plan) -> Result<()> {
    check(snapshot, policy, result).map_err(|faults| {
        let faults: Vec<String> = faults.iter().take(5).map(ToString::to_string).collect();
        anyhow::anyhow!("the plan for {name} does not pass the checker: {}", faults.join("; "))
    })
}

fn compare(name: &str, snapshot: &Snapshot, policy: &Policy) -> Result<Comparison> {
    let result = plan(snapshot, policy)?;
    checked(name, snapshot, policy, &result)?;
    let after = snapshot.with_moves(result.moves.iter().map(|m| (&m.instance, &m.to)));
    let mut outcomes = vec![outcome("unchanged", snapshot, snapshot, policy)?];
    outcomes.push(outcome("stead", snapshot, &after, policy)?);
    outcomes[1].moves = result.moves.len();
    for (rule, place) in baselines::RULES {
        outcomes.push(outcome(rule, snapshot, &place(snapshot, policy), policy)?);
    }
    Ok(Comparison { cluster: name.to_owned(), outcomes })
}

fn outcome(rule: &str, before: &Snapshot, after: &Snapshot, policy: &Policy) -> Result<Outcome> {
    let report = plan(after, policy)?.report;
    let bound = plan(before, policy)?.report.imbalance.bound_ppm;
    let moves = before.instances.iter().zip(&after.instances).filter(|(a, b)| a.member != b.member).count();
    Ok(Outcome {
        rule: rule.to_owned(),
        over_bound: report.imbalance.before_ppm as f64 / bound as f64,
        violations: report.violations.len(),
        pairs: report.groups.iter().map(|g| g.pairs_before).sum(),
        moves,
    })
}
