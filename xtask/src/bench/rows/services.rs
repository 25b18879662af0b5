//! Measures what a node does for its services: their logs, the interception of their writes, and the support bundle.

use crate::bench::{
    Bench,
    measure::{interleaved, milliseconds, number, repeated, timed},
    row::{Bounds, Row},
    stead::Cluster,
};
use anyhow::Result;
use serde_json::{Value, json};

const NAME: &str = "bench-services";
const NODE: &str = "image: base\nnodes: 1\n\
                    machine: {backend: namespace, persistent_root: true, disks: [{name: data, size: 1GiB, role: data}]}\n";
/// Prints lines of 100 bytes. Their number follows.
const PRINT: &str = r#"perl -e 'printf qq(level=info msg="request served" path=/api/v1/items/%08d status=200 bytes=%06d user=u%05d ok\n), $_, $_ * 7919 % 1e6, $_ % 977 for 1 .. shift'"#;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("base")?;
    Ok([logs(bench)?, floods(bench)?, watched_writes(bench)?, bundles(bench)?].concat())
}

/// Starts a node whose services `s0`, `s1` and so on run the scripts that they are given.
fn start<'a>(bench: &'a Bench, services: usize, more: &str) -> Result<Cluster<'a>> {
    let runner = |n: usize| {
        let script =
            format!("cd /run; mkfifo s{n}.in s{n}.out; while script=$(<s{n}.in); do eval \"$script\"; done");
        json!({"name": format!("s{n}"), "command": ["bash", "-c", script], "ready": {"path": format!("/run/s{n}.out")}})
    };
    let services = Value::from_iter((0..services).map(runner));
    let cluster = bench.cluster(NAME, &format!("{NODE}{more}services: {services}\n"))?;
    cluster.up()?;
    Ok(cluster)
}

/// Has a service run a script, and returns the milliseconds that it took.
fn job(cluster: &Cluster<'_>, service: usize, script: &str) -> Result<f64> {
    let script = format!("{} >s{service}.out", timed(script));
    number(
        &cluster.on(
            "node1",
            &format!("cd /run; cat >s{service}.in <<'END'\n{script}\nEND\ncat s{service}.out"),
        )?,
    )
}

fn logs(bench: &Bench) -> Result<Vec<Row>> {
    let cluster = start(bench, 1, "")?;
    let row = |lines: u32| {
        let print = |to: &str| job(&cluster, 0, &format!("{PRINT} {lines} {to}"));
        let (logged, plain) = interleaved(bench.runs, || print(""), || print(">/var/log/plain"))?;
        Ok(Row::against(
            format!("a service logs {lines} lines, against a file"),
            "ms",
            logged,
            plain,
            Bounds::limit(1.5),
        ))
    };
    [100_000, 1_000_000].into_iter().map(row).collect()
}

fn floods(bench: &Bench) -> Result<Vec<Row>> {
    let row = |services: usize| {
        let during = |to: &str| {
            let cluster = start(bench, services, "")?;
            for service in 0..services {
                job(&cluster, service, &format!("yes {:099} {to} &", 0))?;
            }
            repeated(3 * bench.runs, || {
                milliseconds(|| cluster.run(&["exec", "-T", NAME, "node1", "--", "true"]))
            })
        };
        let name = format!("exec while {services} services flood their logs, against /dev/null");
        Ok(Row::against(name, "ms", during("")?, during(">/dev/null")?, Bounds::limit(2.0)))
    };
    [1, 10].into_iter().map(row).collect()
}

fn watched_writes(bench: &Bench) -> Result<Vec<Row>> {
    let cluster = start(bench, 2, "watch: {calls: [s0]}\n")?;
    let trigger = ["--when-call", "write", "--when-file", "*.other", "--kill"];
    cluster.run(&[&["fault", NAME, "node1", "--service", "s0"][..], &trigger].concat())?;
    let row = |count: u32| {
        let write = format!("dd if=/dev/zero of=/root/log.wal bs=128 count={count} conv=notrunc status=none");
        let (watched, plain) =
            interleaved(bench.runs, || job(&cluster, 0, &write), || job(&cluster, 1, &write))?;
        let name = format!("{count} writes that a fault watches, against unwatched ones");
        Ok(Row::against(name, "ms", watched, plain, Bounds::limit(16.0).goal(4.0)))
    };
    [10_000, 100_000].into_iter().map(row).collect()
}

fn bundles(bench: &Bench) -> Result<Vec<Row>> {
    let row = |(services, limit): (usize, f64)| {
        let cluster = start(bench, services, "")?;
        for service in 0..services {
            job(&cluster, service, &format!("{PRINT} 20000"))?;
        }
        let bundle = || {
            cluster.on_host("rm -f bundle.tar.gz")?;
            milliseconds(|| cluster.run(&["cluster", "support-bundle", NAME, "-o", "bundle.tar.gz"]))
        };
        bundle()?;
        cluster.on_host("mkdir files; tar xzf bundle.tar.gz -C files")?;
        let pack = || number(&cluster.on_host(&timed("tar --zstd -cf files.tar.zst files"))?);
        let (own, plain) = interleaved(bench.runs, bundle, pack)?;
        let name = format!("a support bundle with {services} logs, against tar and zstd");
        Ok(Row::against(name, "ms", own, plain, Bounds::limit(limit).goal(3.0)))
    };
    [(2, 11.0), (20, 7.0)].into_iter().map(row).collect()
}
