//! Measures how `up` of an Incus cluster scales with 1, 3, 6 and 12 nodes, and how long the twelfth member takes to
//! join.

use crate::bench::{
    Bench,
    measure::{median, repeated},
    row::Row,
    stead::needs_root,
};
use anyhow::{Context, Result, ensure};
use serde_json::Value;

const SIZES: [usize; 4] = [1, 3, 6, 12];
/// The maximum ratio of the time between the last two members coming online to the baseline of `warm-up`.
const GOAL: f64 = 0.37;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_root()?;
    bench.image("incus-node")?;
    let mut took: Vec<Vec<f64>> = vec![Vec::new(); SIZES.len()];
    let mut last = Vec::new();
    // Interleave the sizes, so that background load affects all of them equally.
    for run in 0..bench.slow_runs() {
        for (size, took) in SIZES.iter().zip(&mut took) {
            let file = format!(
                "image: incus-node\nnodes: {size}\nmachine: {{ backend: namespace }}\nengine: incus\n"
            );
            let cluster = bench.cluster("bench-joins", &file)?;
            took.push(cluster.up()?);
            cluster.check_healthy(*size)?;
            eprintln!("bench:   run {}, {size} nodes: {:.2}", run + 1, took[run]);
            if *size == SIZES[SIZES.len() - 1] {
                last.push(cost_of_last(&cluster.status()?)?);
            }
        }
    }
    let took: Vec<f64> = took.into_iter().map(median).collect();
    let mut rows = vec![Row::without_goal("1 Incus node up", "s", took[0])];
    for (sizes, took) in SIZES.windows(2).zip(took.windows(2)) {
        let (fewer, more) = (sizes[0], sizes[1]);
        rows.push(Row::without_goal(format!("{more} Incus nodes up"), "s", took[1]));
        let each = (took[1] - took[0]) / (more - fewer) as f64;
        rows.push(Row::without_goal(format!("each added node, {fewer} to {more}"), "s", each));
    }
    let floor = repeated(bench.runs, || super::warm_up::floor(bench, None))?;
    rows.push(Row::against("the 12th member, after the 11th", "s", median(last), floor, GOAL));
    Ok(rows)
}

/// Returns the seconds between the last two members coming online.
fn cost_of_last(status: &Value) -> Result<f64> {
    let nodes = status["nodes"].as_array().context("stead status --json has no nodes")?;
    // The ages are comparable because all nodes were queried within milliseconds of each other.
    let mut ago = nodes.iter().map(|n| member_for(&n["agent"])).collect::<Result<Vec<f64>>>()?;
    ago.sort_by(f64::total_cmp);
    ensure!(ago.len() > 1, "the cluster has fewer than two members");
    Ok((ago[1] - ago[0]) / 1000.0)
}

/// Returns how long ago a node joined the cluster, in milliseconds.
fn member_for(agent: &Value) -> Result<f64> {
    let timeline = agent["timeline"].as_array().context("a node reports no timeline")?;
    // Joining is the last engine event that a node records during startup.
    let joined = timeline.iter().rfind(|e| e["kind"] == "engine");
    let joined = joined.and_then(|e| e["at_ms"].as_f64()).context("a node's timeline has no join event")?;
    Ok(agent["uptime_ms"].as_f64().context("a node reports no uptime")? - joined)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn last_join_is_measured_from_the_previous_one() {
        let node = |uptime: u32, joined: u32| {
            let timeline = json!([{ "at_ms": 900, "kind": "engine" }, { "at_ms": joined, "kind": "engine" }, { "at_ms": joined + 1, "kind": "service" }]);
            json!({ "agent": { "uptime_ms": uptime, "timeline": timeline } })
        };
        // The nodes joined 4000, 3100 and 3500 ms ago.
        let status = json!({ "nodes": [node(5000, 1000), node(4100, 1000), node(4400, 900)] });
        assert_eq!(cost_of_last(&status).unwrap(), 0.4);
        assert!(cost_of_last(&json!({ "nodes": [node(1, 0)] })).is_err());
        assert!(cost_of_last(&json!({ "nodes": [{}, {}] })).is_err());
    }
}
