//! Benchmarks 1,000 namespace nodes with the smallest image: the cost per node, and the duration of `status` and
//! `down`.
//!
//! CPU time and memory are measured host-wide to include the kernel's share, so the host must be otherwise idle.

use crate::bench::{Bench, measure::seconds, row::Row};
use anyhow::{Context, Result};
use std::fs;

const NODES: usize = 1000;
/// The goal for the CPU time of `up` per node, in milliseconds.
const CPU_GOAL_MS: f64 = 8.0;
/// The goal for the memory per node, in MiB.
const MEMORY_GOAL_MIB: f64 = 2.0;
/// The goals for `status` and `down` of the entire cluster, in seconds.
const STATUS_GOAL_S: f64 = 1.0;
const DOWN_GOAL_S: f64 = 5.0;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let file = format!("image: base\nnodes: {NODES}\nmachine: {{ backend: namespace }}\nengine: none\n");
    let cluster = bench.cluster("bench-thousand", &file)?;
    bench.image("base")?;
    // A single run is enough, because it takes long enough to average out noise.
    let (busy, available) = (busy_ms()?, available_mib()?);
    let up = cluster.up()?;
    let (cpu, memory) = (busy_ms()? - busy, available - available_mib()?);
    let status = seconds(|| cluster.status())?;
    cluster.check_healthy(NODES)?;
    let down = cluster.down()?;
    let each = NODES as f64;
    Ok(vec![
        Row::without_goal(format!("{NODES} base nodes up and ready"), "s", up),
        Row::limited("CPU time per node", "ms", cpu / each, CPU_GOAL_MS),
        Row::limited("memory per node", "MiB", memory / each, MEMORY_GOAL_MIB),
        Row::limited("status of all", "s", status, STATUS_GOAL_S),
        Row::limited("down of all", "s", down, DOWN_GOAL_S),
    ])
}

/// Returns the host's CPU time since boot in milliseconds, excluding idle and iowait. /proc/stat counts in hundredths
/// of a second (proc_stat(5)).
fn busy_ms() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
    let line = stat.lines().next().unwrap_or_default();
    let ticks: Vec<f64> = line.split_whitespace().skip(1).take(8).filter_map(|n| n.parse().ok()).collect();
    Ok(ticks.iter().enumerate().filter(|(i, _)| ![3, 4].contains(i)).map(|(_, t)| t * 10.0).sum())
}

fn available_mib() -> Result<f64> {
    let text = fs::read_to_string("/proc/meminfo").context("cannot read /proc/meminfo")?;
    let line = text.lines().find_map(|l| l.strip_prefix("MemAvailable:"));
    let kib = line.and_then(|l| l.split_whitespace().next()?.parse::<f64>().ok());
    Ok(kib.context("/proc/meminfo has no MemAvailable")? / 1024.0)
}
