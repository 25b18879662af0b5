//! Compares forks of a boot snapshot with cold boots: the time until three machines are ready, the time per additional
//! machine, and the memory per machine.

use crate::bench::{Bench, measure::interleaved, row::Row, stead::needs_root};
use anyhow::{Context, Result};
use std::fs;

/// The maximum ratio of the time for three forks to that for three cold boots.
const THREE_GOAL: f64 = 0.11;
/// The maximum ratio of the time for each additional fork to a third of the time for three cold boots.
const MORE_GOAL: f64 = 0.085;
/// The maximum ratio of a fork's memory to that of a cold-booted machine.
const MEMORY_GOAL: f64 = 0.35;
/// The number of forks in the large run.
const MANY: usize = 100;

fn file(nodes: usize, fork: bool) -> String {
    format!(
        "image: base\nnodes: {nodes}\nengine: none\nmachine: {{ backend: qemu, cpus: 1, memory: 512MiB, fork: {fork} }}\n"
    )
}

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_root()?;
    bench.image("base")?;
    let up = |name, nodes, fork| -> Result<(f64, f64)> {
        let cluster = bench.cluster(name, &file(nodes, fork))?;
        let took = cluster.up()?;
        cluster.check_healthy(nodes)?;
        let memory = memory_mib(name)? / nodes as f64;
        cluster.down()?;
        Ok((took, memory))
    };
    // The first run creates the boot snapshot.
    up("bench-forks", 1, true)?;
    let (mut forked, mut cold) = (0.0, 0.0);
    let mut fork = || {
        let (took, memory) = up("bench-forks", 3, true)?;
        forked = memory;
        Ok(took)
    };
    let mut boot = || {
        let (took, memory) = up("bench-cold", 3, false)?;
        cold = memory;
        Ok(took)
    };
    let (forks, booted) = interleaved(bench.runs, &mut fork, &mut boot)?;
    let (many, of_many) = up("bench-forks", MANY, true)?;
    Ok(vec![
        Row::against("3 forks ready", "s", forks, booted, THREE_GOAL),
        Row::against(
            "each additional fork",
            "s",
            (many - forks) / (MANY - 3) as f64,
            booted / 3.0,
            MORE_GOAL,
        ),
        Row::against("memory of a fork", "MiB", forked, cold, MEMORY_GOAL),
        Row::without_goal(format!("memory per fork with {MANY} forks"), "MiB", of_many),
    ])
}

/// Returns the total proportional set size (PSS) of a cluster's machines, which splits shared pages between processes.
fn memory_mib(cluster: &str) -> Result<f64> {
    let name = format!("stead:{cluster}/");
    let mut kib = 0.0;
    for entry in fs::read_dir("/proc").context("cannot read /proc")?.flatten() {
        let command = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        if command.windows(name.len()).any(|part| part == name.as_bytes()) {
            let text = fs::read_to_string(entry.path().join("smaps_rollup")).unwrap_or_default();
            let pss = text
                .lines()
                .find_map(|line| line.strip_prefix("Pss:")?.split_whitespace().next()?.parse::<f64>().ok());
            kib += pss.unwrap_or(0.0);
        }
    }
    Ok(kib / 1024.0)
}
