//! Benchmarks the placement planner. It measures the time to plan and check large clusters, and the resulting
//! imbalance.

use crate::{
    bench::{
        Bench,
        measure::median,
        measure::output,
        row::{Bounds, Row},
    },
    placement::{Measured, Seconds},
};
use anyhow::{Context, Result, ensure};
use std::process::Command;

/// How much longer a cluster of three times the size may take.
const GROWTH: Bounds = Bounds::limit(5.0).goal(4.0);
/// How much longer than a plan it may take to check which members can be lost.
const LOSSES: Bounds = Bounds::limit(5.0).goal(5.0);
/// The imbalance, as a multiple of the proven lower bound on the imbalance.
const IMBALANCE: Bounds = Bounds::limit(1.02).goal(1.02);

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    ensure!(!cfg!(debug_assertions), "the planner must be measured in release, as `make bench` does");
    // Measure in a separate process. The planner is single-threaded.
    let stdout = output(
        Command::new(std::env::current_exe()?)
            .args(["placement", "--runs"])
            .arg(bench.runs.to_string())
            .current_dir(&bench.root),
    )?;
    let measured: Measured = serde_json::from_str(&stdout).context("xtask placement printed invalid JSON")?;
    let both = |s: &Seconds| median(s.plan.iter().zip(&s.check).map(|(plan, check)| plan + check).collect());
    let [skewed, skewed_huge] = &measured.skewed;
    Ok(vec![
        Row::against(
            "plan and check, 3000 against 1000 members",
            "s",
            both(&measured.huge),
            both(&measured.large),
            GROWTH,
        ),
        Row::against("skewed sizes, 3000 against 1000 members", "s", both(skewed_huge), both(skewed), GROWTH),
        Row::against(
            "losses of 100 members, against one plan",
            "s",
            measured.losses[0],
            measured.losses[1],
            LOSSES,
        ),
        Row::against("imbalance after the plan", "", measured.imbalance, measured.bound, IMBALANCE),
    ])
}
