//! Compares the reset of three Incus VMs to a snapshot with memory with their creation.

use super::snapshots::{NAME, Snapshot};
use crate::bench::{
    Bench,
    measure::{output, repeated, seconds},
    row::{Bounds, Row},
};
use anyhow::Result;

const RESET: Bounds = Bounds::limit(0.15).goal(0.1);

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    // This only deletes the cluster that `create` makes.
    let cluster = bench.cluster(NAME, "")?;
    bench.image("incus-node")?;
    bench.image("debian-12")?;
    let answer =
        || output(&mut bench.stead(["exec", NAME, "node1", "--", "incus", "exec", "web", "--", "true"]));
    let create = ["create", NAME, "--backend", "qemu", "--no-internet", "--launch", "web"];
    // Under emulation this takes minutes, so it runs once.
    let created = seconds(|| output(&mut bench.stead(create)).and_then(|_| answer()))?;
    let snapshot = Snapshot::take(bench, "--memory")?;
    let reset = repeated(bench.slow_runs(), || {
        let took = seconds(|| snapshot.restore(NAME).and_then(|()| answer()))?;
        cluster.check_healthy(3).map(|()| took)
    })?;
    Ok(vec![Row::against("reset of 3 Incus VMs and a container, with memory", "s", reset, created, RESET)])
}
