//! Measures the agent's resident memory on a node with an engine, and the sizes of the binaries.

use crate::bench::{Bench, row::Row};
use anyhow::{Context, Result};
use std::fs;

/// The goal for the agent's memory usage, which adds to the memory usage of every node.
const MEMORY_GOAL_MIB: f64 = 5.0;
/// The goal for the size of the `stead-node` binary, which is included in every initrd.
const NODE_SIZE_GOAL_MIB: f64 = 7.0;
const STEAD_SIZE_GOAL_MIB: f64 = 20.0;
const MIB: f64 = 1048576.0;

const CLUSTER: &str = "image: incus-node\nnodes: 1\nmachine: { backend: namespace }\nengine: incus\n";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let size = |name: &str, goal| {
        let program = bench.stead.with_file_name(name);
        let file = fs::metadata(&program).with_context(|| format!("cannot stat {}", program.display()))?;
        anyhow::Ok(Row::limited(format!("size of {name}"), "MiB", file.len() as f64 / MIB, goal))
    };
    let cluster = bench.cluster("bench-agent", CLUSTER)?;
    bench.image("incus-node")?;
    cluster.up()?;
    // Make a few connections to the agent first, so that the measurement includes memory that it keeps afterwards.
    for _ in 0..10 {
        cluster.status()?;
    }
    let status = cluster.status()?;
    let resident = status["nodes"][0]["agent"]["agent_rss_bytes"]
        .as_f64()
        .context("stead status --json lacks agent_rss_bytes")?;
    Ok(vec![
        Row::limited("agent's resident memory", "MiB", resident / MIB, MEMORY_GOAL_MIB),
        size("stead-node", NODE_SIZE_GOAL_MIB)?,
        size("stead", STEAD_SIZE_GOAL_MIB)?,
    ])
}
