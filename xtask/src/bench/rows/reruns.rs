//! Measures how long `stead test` keeps its user waiting, with the etcd example: for many seeds, for shrinking, and until
//! the first fault.

use crate::bench::{
    Bench,
    measure::{averaged, output, seconds},
    row::{Bounds, Row},
};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::{
    fs,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

const EXAMPLE: &str = "examples/faults/etcd";
const SEEDS: &str = "8";
/// The numbers of jobs against which the default is compared.
const FIXED_JOBS: [&str; 2] = ["4", "8"];
/// A start of etcd is quick to measure, so it is repeated more often.
const STARTS_PER_RERUN: usize = 4;
/// A time of at most 1.25 x is a rate of at least 0.8 x.
const DEFAULT_JOBS: Bounds = Bounds::limit(1.4).goal(1.25);
const SHRINKING: Bounds = Bounds::limit(6.0).goal(5.0);
const FIRST_FAULT: Bounds = Bounds::limit(1.6).goal(1.2);

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    output(&mut bench.stead(["image", "build", &format!("{EXAMPLE}/image.yaml")]))?;
    let results = tempfile::tempdir()?;
    let results = results.path();
    let test = |scenario: &str, options: &[&str], code: i32| {
        let mut command = bench.stead(["test", &format!("{EXAMPLE}/{scenario}"), "--output"]);
        command.arg(results).args(options);
        seconds(|| {
            let ended = command.output()?;
            ensure!(ended.status.code() == Some(code), "{}", String::from_utf8_lossy(&ended.stdout));
            Ok(())
        })
    };

    let mut best_fixed = f64::MAX;
    for jobs in FIXED_JOBS {
        best_fixed = best_fixed.min(test("safe.yaml", &["--seeds", SEEDS, "--jobs", jobs], 0)?);
    }
    let by_default = test("safe.yaml", &["--seeds", SEEDS], 0)?;

    // The failing run ends early, so the baseline is a run that passes.
    let one_run = test("safe.yaml", &[], 0)?;
    let shrinking = test("unsafe.yaml", &[], 1)? - test("unsafe.yaml", &["--no-shrink"], 1)?;

    // A new etcd cluster often starts two seconds late, because its members wait for each other's answers.
    let until_schedule = averaged(bench.runs, || {
        let began = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64();
        test("unsafe.yaml", &["--no-shrink"], 1)?;
        Ok(schedule_start(results)? - began)
    })?;
    let own_start = averaged(bench.runs * STARTS_PER_RERUN, || start_of_etcd(bench))?;
    Ok(vec![
        Row::against(
            "8 seeds, default jobs against the best fixed",
            "s",
            by_default,
            best_fixed,
            DEFAULT_JOBS,
        ),
        Row::against("shrinking, against one run", "s", shrinking, one_run, SHRINKING),
        Row::against(
            "rerun until its schedule, against etcd's start",
            "s",
            until_schedule,
            own_start,
            FIRST_FAULT,
        ),
    ])
}

/// Returns the seconds from `stead up` until each member is healthy.
fn start_of_etcd(bench: &Bench) -> Result<f64> {
    const NAME: &str = "bench-reruns";
    let machine = "machine: {disks: [{name: data, size: 2GiB, role: data}]}";
    let cluster = bench.cluster(NAME, &format!("image: etcd\nnodes: 3\n{machine}"))?;
    let wait =
        "until etcdctl --endpoints node1:2379,node2:2379,node3:2379 endpoint health; do sleep 0.05; done";
    seconds(|| {
        cluster.up()?;
        output(&mut bench.stead(["exec", NAME, "node1", "--", "sh", "-c", wait]))
    })
}

/// Returns when the schedule of seed 1 started, in seconds since 1970.
fn schedule_start(results: &Path) -> Result<f64> {
    let history = fs::read_to_string(results.join("seed-1/history.jsonl"))?;
    let header: Value = serde_json::from_str(history.lines().next().unwrap_or_default())?;
    let began: jiff::Timestamp = serde_json::from_value(header["began"].clone())?;
    let start_us = header["start_us"].as_f64().context("the schedule never started")?;
    Ok((began.as_microsecond() as f64 + start_us) / 1e6)
}
