//! Implements `cargo xtask placement`, which measures the planner on large synthetic clusters. Run it in release mode.
//!
//! The goals for these measurements are in the `placement` benchmark.

pub mod workloads;

use crate::bench::measure::{median, seconds};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::time::Instant;
use stead_placement::{Plan, Policy, Snapshot, check, loss::losses, plan};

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
}

/// Returns a policy whose imbalance tolerance is as tight as the benchmark's goal, so that the planner has to search
/// for improvements.
fn policy() -> Policy {
    Policy { tolerance_percent: 2, least_gain_percent: 0, ..Policy::default() }
}

/// Runs the measurements and prints them as JSON. Fails if any plan does not pass the checker.
pub fn run(runs: usize) -> Result<()> {
    let policy = policy();
    let (large, last) = timed(&workloads::large(1000), &policy, runs)?;
    let (huge, _) = timed(&workloads::large(3000), &policy, 1)?;
    let skewed =
        |members| timed(&workloads::skewed(members), &Policy::default(), runs).map(|(seconds, _)| seconds);
    let skewed = [skewed(1000)?, skewed(3000)?];
    let i = last.report.imbalance;
    let measured = Measured {
        large,
        huge,
        skewed,
        losses: timed_losses(runs)?,
        imbalance: i.after_ppm as f64 / 1e6,
        bound: i.bound_ppm as f64 / 1e6,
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
        checked(snapshot, policy, &result)?;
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

fn checked(snapshot: &Snapshot, policy: &Policy, result: &Plan) -> Result<()> {
    check(snapshot, policy, result).map_err(|faults| {
        let faults: Vec<String> = faults.iter().take(5).map(ToString::to_string).collect();
        anyhow::anyhow!("the plan does not pass the checker: {}", faults.join("; "))
    })
}
