//! Compares `up` of three Incus namespace nodes with a script that starts the same daemons in plain namespaces and
//! joins them.

use crate::bench::{
    Bench,
    measure::{interleaved, output},
    row::{Bounds, Row},
};
use anyhow::{Context, Result};
use std::{path::Path, process::Command};

/// The ratio of the time for `up` to the time for the baseline script. The baseline contains only the daemons'
/// own work, without unnecessary waiting.
const UP: Bounds = Bounds::limit(1.15).goal(0.75);
// The nodes have no disks, because the baseline script also uses directory storage.
const CLUSTER: &str =
    "image: incus-node\nnodes: 3\nmachine: { backend: namespace, disks: [] }\nengine: incus\n";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("incus-node")?;
    let cluster = bench.cluster("bench-warm-up", CLUSTER)?;
    let measured = || {
        let took = cluster.up()?;
        cluster.check_healthy(3)?;
        cluster.down()?;
        Ok(took)
    };
    let floor = || floor(bench, None);
    // Run both once to warm the page cache.
    floor()?;
    measured()?;
    let (measured, floor) = interleaved(bench.runs, measured, floor)?;
    Ok(vec![Row::against("warm up, 3 Incus nodes", "s", measured, floor, UP)])
}

/// Runs the baseline script and returns its duration in seconds. If a `state` directory is given, the script measures
/// restarting the daemons instead.
pub(super) fn floor(bench: &Bench, state: Option<&Path>) -> Result<f64> {
    let script = bench.root.join("bench/floor-incus.sh");
    let mut command = Command::new(bench.root.join("bench/in-image.sh"));
    command.args(bench.layers("incus-node")?).arg("--").arg(&script);
    if let Some(state) = state {
        command.env("STATE", state);
    }
    let stdout = output(&mut command)?;
    let last = stdout.lines().last().unwrap_or_default();
    last.trim()
        .parse()
        .with_context(|| format!("{} printed {last:?} instead of a number of seconds", script.display()))
}
