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
const DOWNTIME: Bounds = Bounds::limit(0.4).goal(0.35);
/// The same in a `dir` pool, without shell access, if the user accepts the loss of hard links and ACLs. Stead stops
/// the container first, and also syncs the copy.
const DIR_DOWNTIME: Bounds = Bounds::limit(1.25).goal(1.1);
/// The ratio of measured to reported downtime. `stead` polls for the container's address every 100 ms.
const REPORTED: Bounds = Bounds::limit(1.3).goal(1.1);
const NAME: &str = "bench-moves";
const CLUSTER: &str = "image: incus-node\nnodes: 2\nmachine:\n  backend: namespace\n  \
                       disks: [{ name: pool, size: 4GiB, role: storage }, { name: data, size: 4GiB, role: data }]\nengine: incus\noverlays: [overlay]\n";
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
    on_node(
        "for n in 1 2; do incus storage create plain dir --target node$n; done; incus storage create plain dir",
    )?;
    on_node("incus profile set default user.stead.drop-links-and-acls=true")?;
    let btrfs = measure(bench, &cluster, "default", &["--cluster", NAME])?;
    let socket = format!("/proc/{}/root/var/lib/incus/unix.socket", bench.machine_pid(NAME, "node1")?);
    let dir = measure(bench, &cluster, "plain", &["--socket", &socket])?;
    Ok(vec![
        Row::against(
            "downtime of a moved 300 MB container, by ping",
            "s",
            btrfs.seen,
            btrfs.by_hand,
            DOWNTIME,
        ),
        Row::against("measured against reported downtime", "s", btrfs.seen, btrfs.reported, REPORTED),
        Row::against(
            "the same downtime on dir, without shell access",
            "s",
            dir.seen,
            dir.by_hand,
            DIR_DOWNTIME,
        ),
    ])
}

/// Median downtimes, in seconds.
struct Downtimes {
    seen: f64,
    reported: f64,
    by_hand: f64,
}

/// Moves a new container in `pool` back and forth. `access` has the options with which `stead fleet` reaches the cluster.
fn measure(bench: &Bench, cluster: &Cluster<'_>, pool: &str, access: &[&str]) -> Result<Downtimes> {
    let on_node =
        |command: &str| output(&mut bench.stead(["exec", "-T", NAME, "node1", "--", "sh", "-ec", command]));
    on_node(&format!("incus launch moves c1 --target node1 --storage {pool}"))?;
    let write = |command: &str| on_node(&format!("incus exec c1 -- sh -c '{command}'; sync"));
    write(DATA)?;
    let find = "until incus list c1 -c 4 -f csv | grep .; do sleep 0.1; done";
    let listed = on_node(&format!("timeout 60 sh -c '{find}'"))?;
    let address = listed.split(' ').next().unwrap_or_default();
    let (at, mut reported) = (Cell::new(0), Vec::new());
    let rebalanced = || {
        write(CHANGES)?;
        let (report, seen) = while_pinging(cluster, address, || downtime(bench, cluster, access, at.get()))?;
        at.set(1 - at.get());
        reported.push(report);
        Ok(seen)
    };
    let by_hand = || {
        write(CHANGES)?;
        at.set(1 - at.get());
        let lines = format!("incus stop c1; incus move c1 --target {}; incus start c1", node(at.get()));
        Ok(while_pinging(cluster, address, || on_node(&lines))?.1)
    };
    let (seen, by_hand) = interleaved(bench.runs, rebalanced, by_hand)?;
    on_node("incus delete --force c1")?;
    Ok(Downtimes { seen, reported: median(reported), by_hand })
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
fn downtime(bench: &Bench, cluster: &Cluster<'_>, access: &[&str], from: usize) -> Result<f64> {
    let policy = cluster.dir().join(node(from));
    let mut rebalance = bench.stead(["fleet", "rebalance", "--json", "--policy"]);
    let report: Value = serde_json::from_str(&output(rebalance.arg(policy).args(access))?)
        .context("stead fleet rebalance printed invalid JSON")?;
    let ms = report["moves"][0]["downtime_ms"].as_f64();
    Ok(ms.with_context(|| format!("the container was not moved: {report}"))? / 1000.0)
}
