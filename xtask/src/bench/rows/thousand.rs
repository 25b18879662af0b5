//! Compares the CPU time per node of a cluster of 1,000 `base` nodes with that of a cluster of 100.

use crate::bench::{
    Bench,
    host::busy_ms,
    measure::repeated,
    row::{Bounds, Row},
};
use anyhow::Result;
use std::{thread::sleep, time::Duration};

const GROWTH: Bounds = Bounds::limit(1.4).goal(1.15);
/// How long the kernel takes to free a node's network namespace, which it does in the background.
const CLEANUP: Duration = Duration::from_millis(15);

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("base")?;
    let per_node = |nodes: u32| {
        let file = format!("image: base\nnodes: {nodes}\nmachine: {{ backend: namespace }}\n");
        let cluster = bench.cluster("bench-thousand", &file)?;
        let before = busy_ms()?;
        cluster.up()?;
        let used = busy_ms()? - before;
        cluster.check_healthy(nodes as usize)?;
        cluster.down()?;
        sleep(CLEANUP * nodes);
        Ok(used / f64::from(nodes))
    };
    let hundred = repeated(bench.runs, || per_node(100))?;
    let thousand = repeated(bench.slow_runs(), || per_node(1000))?;
    Ok(vec![Row::against("CPU time per node, 1,000 against 100 nodes", "ms", thousand, hundred, GROWTH)])
}
