//! Measures how long `up` takes to make all nodes healthy after a boot overlay changes, compared with restarting the
//! daemons manually.

use super::warm_up::floor;
use crate::bench::{
    Bench,
    measure::interleaved,
    row::{Bounds, Row},
};
use anyhow::{Context, Result};
use std::{cell::Cell, fs};

/// The ratio of the time for `up` to the time for the manual restarts. Nodes restart one at a time, so that the
/// cluster keeps its quorum.
const RESTART: Bounds = Bounds::limit(1.4).goal(1.0);
const CLUSTER: &str = "image: incus-node\nnodes: 3\nmachine:\n  backend: namespace\n  \
                       disks: [{ name: data, size: 2GiB, role: data }]\nengine: incus\noverlays: [overlay]\n";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let cluster = bench.cluster("bench-overlay", CLUSTER)?;
    bench.image("incus-node")?;
    let file = cluster.dir().join("overlay/etc/stead-bench");
    let version = Cell::new(0);
    let change = || {
        version.set(version.get() + 1);
        fs::create_dir_all(file.parent().context("the overlay file has no parent directory")?)?;
        fs::write(&file, format!("version {}\n", version.get())).context("cannot write the overlay")
    };
    change()?;
    cluster.up()?;
    let restarted = || {
        change()?;
        let took = cluster.up()?;
        cluster.check_healthy(3)?;
        Ok(took)
    };
    let by_hand = || {
        // Avoid /tmp, because the nodes mount over it.
        let state = tempfile::tempdir_in(bench.root.join("target"))?;
        floor(bench, Some(state.path()))
    };
    let (measured, by_hand) = interleaved(bench.runs, restarted, by_hand)?;
    Ok(vec![Row::against("overlay changed, 3 Incus nodes healthy again", "s", measured, by_hand, RESTART)])
}
