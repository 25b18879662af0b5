//! Measures placing 10,000 machines on 500 members and planning their startup, without an engine. The machines form ten
//! clusters of the maximum size.

use crate::{
    bench::{Bench, measure::seconds, row::Row},
    placement::workloads,
};
use anyhow::{Context, Result, ensure};
use std::{fs, process::Stdio, thread, time::Duration};
use stead_model::cluster::MAX_NODES;
use stead_placement::Policy;

const CLUSTERS: usize = 10;
const MEMBERS: usize = 500;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let (snapshot, machines) = workloads::tenants(MEMBERS, CLUSTERS, MAX_NODES as usize);
    // Reset this process's peak RSS, so that it excludes the setup.
    fs::write("/proc/self/clear_refs", "5").context("cannot reset the peak RSS")?;
    let mut placed = 0;
    let placing = seconds(|| {
        placed = stead_placement::place(&snapshot, &Policy::default(), &machines)?.placed.len();
        Ok(())
    })?;
    ensure!(placed == machines.len(), "only {placed} machines were placed");
    let memory = peak_mib(std::process::id()).context("cannot read this process's peak RSS")?;

    bench.image("base")?;
    let file = format!(
        "image: base\nnodes: {MAX_NODES}\nmachine: {{backend: namespace}}\nnetworks: [{{name: lan, ipv4: 10.88.0.0/16}}]\n"
    );
    let cluster = bench.cluster("bench-plans", &file)?;
    let mut peak = 0.0_f64;
    let planning = seconds(|| {
        for _ in 0..CLUSTERS {
            let mut up = bench.stead(["up", "--dry-run"]);
            let mut child = up.arg(cluster.dir().join("cluster.yaml")).stdout(Stdio::null()).spawn()?;
            while child.try_wait()?.is_none() {
                peak = peak.max(peak_mib(child.id()).unwrap_or(0.0));
                thread::sleep(Duration::from_millis(2));
            }
            ensure!(child.wait()?.success(), "stead up --dry-run failed");
        }
        Ok(())
    })?;
    Ok(vec![
        Row::without_goal(format!("{placed} machines placed on {MEMBERS} members"), "s", placing),
        Row::without_goal("peak memory of the placement", "MiB", memory),
        Row::without_goal(format!("plans of their {CLUSTERS} clusters, sequentially"), "s", planning),
        Row::without_goal("peak memory of one plan", "MiB", peak),
    ])
}

/// Returns a process's peak resident memory.
fn peak_mib(pid: u32) -> Option<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse::<f64>().ok());
    Some(kib? / 1024.0)
}
