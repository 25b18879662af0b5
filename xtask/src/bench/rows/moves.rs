//! Pings a container to measure its downtime while `stead fleet rebalance` moves it. The baseline is a manual stop,
//! move and start. Also checks the downtime that `stead` reports.

use crate::bench::{
    Bench,
    measure::{interleaved, median, output},
    row::{Bounds, Row},
    stead::Cluster,
};
use anyhow::{Context, Result};
use serde_json::Value;
use std::{
    cell::Cell,
    fs::{self, File},
    process::Command,
};
use stead_testkit::image;

/// The ratio of the downtime in a rebalance to that of the manual move. Stead copies most of the data while the container
/// is still running.
const DOWNTIME: Bounds = Bounds::limit(0.45).goal(0.35);
/// The ratio of measured to reported downtime. `stead` polls for the container's address every 100 ms.
const REPORTED: Bounds = Bounds::limit(1.3).goal(1.1);
const NAME: &str = "bench-moves";
const CLUSTER: &str = "image: incus-node\nnodes: 2\nmachine:\n  backend: namespace\n  \
                       disks: [{ name: pool, size: 4GiB, role: storage }]\nengine: incus\noverlays: [overlay]\n";
/// Fills the container with 300 MB in about as many files as a small Debian system has.
const DATA: &str = "for i in $(seq 10000); do head -c 30000 /dev/urandom >/root/data$i; done";
/// Writes 5 MB of changes before each move.
const CHANGES: &str = "head -c 5000000 /dev/urandom >/root/new";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let cluster = bench.cluster(NAME, CLUSTER)?;
    bench.image("incus-node")?;
    let files = cluster.dir().join("overlay/srv");
    fs::create_dir_all(&files).context("cannot create the overlay")?;
    image::networked(&files, "moves").context("cannot create the container's image")?;
    for member in [0, 1] {
        let policy = format!("drain: [{}]\n", node(member));
        fs::write(cluster.dir().join(node(member)), policy).context("cannot write a policy")?;
    }
    cluster.up()?;
    let on_node =
        |command: &str| output(&mut bench.stead(["exec", "-T", NAME, "node1", "--", "sh", "-ec", command]));
    on_node("incus image import /srv/moves-metadata.tar /srv/moves-rootfs.tar --alias moves")?;
    on_node("incus launch moves c1 --target node1")?;
    let write = |command: &str| on_node(&format!("incus exec c1 -- sh -c '{command}'; sync"));
    write(DATA)?;
    let find = "until incus list c1 -c 4 -f csv | grep .; do sleep 0.1; done";
    let listed = on_node(&format!("timeout 60 sh -c '{find}'"))?;
    let address = listed.split(' ').next().unwrap_or_default();
    let (at, mut reported) = (Cell::new(0), Vec::new());
    let rebalanced = || {
        write(CHANGES)?;
        let (report, seen) = while_pinging(&cluster, address, || downtime(bench, &cluster, at.get()))?;
        at.set(1 - at.get());
        reported.push(report);
        Ok(seen)
    };
    let by_hand = || {
        write(CHANGES)?;
        at.set(1 - at.get());
        let lines = format!("incus stop c1; incus move c1 --target {}; incus start c1", node(at.get()));
        Ok(while_pinging(&cluster, address, || on_node(&lines))?.1)
    };
    let (seen, by_hand) = interleaved(bench.runs, rebalanced, by_hand)?;
    Ok(vec![
        Row::against("downtime of a moved 300 MB container, by ping", "s", seen, by_hand, DOWNTIME),
        Row::against("measured against reported downtime", "s", seen, median(reported), REPORTED),
    ])
}

/// Runs `work` while pinging `address`. Returns its result and the longest gap between replies, in seconds.
fn while_pinging<T>(
    cluster: &Cluster<'_>,
    address: &str,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, f64)> {
    let ping = |options: &[&str]| {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/stead-{NAME}"));
        command.args(["ping", "-D", "-n", "-i", "0.01"]).args(options).arg(address);
        command
    };
    // Retry, because ping exits early if the address is reported as unreachable.
    let wait_for_reply = || {
        let answered = (0..30).any(|_| output(&mut ping(&["-c", "20", "-w", "5"])).is_ok());
        answered.then_some(()).with_context(|| format!("{address} is not responding to ping"))
    };
    let log = cluster.dir().join("pings");
    let file = File::create(&log).context("cannot create the ping log")?;
    let mut pinging = ping(&[]).stdout(file).spawn().context("cannot run ping")?;
    let done = wait_for_reply().and_then(|()| work()).and_then(|done| wait_for_reply().map(|()| done));
    pinging.kill().and_then(|()| pinging.wait()).context("cannot stop ping")?;
    let done = done?;
    let log = fs::read_to_string(log).context("cannot read the ping log")?;
    Ok((done, longest_gap(&log).context("ping received no replies")?))
}

/// Returns the longest gap between two replies in the output of `ping -D`, in seconds.
fn longest_gap(log: &str) -> Option<f64> {
    let time = |line: &str| line.strip_prefix('[')?.split_once(']')?.0.parse().ok();
    let times: Vec<f64> = log.lines().filter(|line| line.contains("bytes from")).filter_map(time).collect();
    times.windows(2).map(|two| two[1] - two[0]).reduce(f64::max)
}

fn node(number: usize) -> String {
    format!("node{}", number + 1)
}

/// Drains the container's member and returns the reported downtime, in seconds.
fn downtime(bench: &Bench, cluster: &Cluster<'_>, from: usize) -> Result<f64> {
    let policy = cluster.dir().join(node(from));
    let mut rebalance = bench.stead(["fleet", "rebalance", "--json", "--cluster", NAME, "--policy"]);
    let report: Value = serde_json::from_str(&output(rebalance.arg(policy))?)
        .context("stead fleet rebalance printed invalid JSON")?;
    let ms = report["moves"][0]["downtime_ms"].as_f64();
    Ok(ms.with_context(|| format!("the container was not moved: {report}"))? / 1000.0)
}
