//! Benchmarks 1,000 namespace nodes with the smallest image: the cost per node, and the duration of `status` and
//! `down`.
//!
//! CPU time and memory are measured host-wide to include the kernel's share, so the host must be otherwise idle.

use crate::bench::{
    Bench,
    host::{available_mib, busy_ms},
    measure::seconds,
    row::Row,
};
use anyhow::{Context, Result, ensure};
use std::{
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    thread::sleep,
    time::Duration,
};

const NODES: usize = 1000;
/// The maximum ratio of the CPU time of `up` to that of [`floor_cpu_s`].
const CPU_GOAL: f64 = 2.5;
/// The goal for the memory per node, in MiB.
const MEMORY_GOAL_MIB: f64 = 2.0;
/// The maximum ratios of the durations of `status` and `down` to the same CPU time.
const STATUS_GOAL: f64 = 0.125;
const DOWN_GOAL: f64 = 0.625;
/// How long the kernel takes to free a thousand network namespaces, which it does in the background.
const CLEANUP: Duration = Duration::from_secs(15);

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let file = format!("image: base\nnodes: {NODES}\nmachine: {{ backend: namespace }}\nengine: none\n");
    let cluster = bench.cluster("bench-thousand", &file)?;
    bench.image("base")?;
    let floor = floor_cpu_s(bench, NODES)?;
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
        Row::against("CPU time per node", "ms", cpu / each, floor * 1000.0 / each, CPU_GOAL),
        Row::limited("memory per node", "MiB", memory / each, MEMORY_GOAL_MIB),
        Row::against("status of all", "s", status, floor, STATUS_GOAL),
        Row::against("down of all", "s", down, floor, DOWN_GOAL),
    ])
}

/// Returns the CPU time for starting `count` bare processes in the namespaces of a node.
pub(super) fn floor_cpu_s(bench: &Bench, count: usize) -> Result<f64> {
    let (busy, mut line) = (busy_ms()?, String::new());
    let mut command = Command::new(bench.root.join("bench/floor-namespaces.sh"));
    let mut script = command.arg(count.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    BufReader::new(script.stdout.take().context("stdout is not piped")?).read_line(&mut line)?;
    let used = busy_ms()? - busy;
    // Waiting closes the script's stdin.
    ensure!(script.wait()?.success() && line == "ready\n", "{command:?} failed");
    sleep(CLEANUP);
    Ok(used / 1000.0)
}
