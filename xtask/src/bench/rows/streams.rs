//! Measures bulk data to and between nodes: over a delayed link, through a published port, and with `node cp`.

use crate::bench::{
    Bench,
    measure::{interleaved, milliseconds, number, repeated, timed},
    row::{Bounds, Row},
    stead::Cluster,
};
use anyhow::{Context, Result, ensure};
use std::{fs, net::TcpListener};

const NAME: &str = "bench-streams";
/// The service reads each connection to its end, and then answers.
const CLUSTER: &str = r#"image: base
nodes: 2
machine: {backend: namespace}
mounts: [{source: shared, target: /shared}]
services:
  - name: sink
    command: [perl, -MIO::Socket::INET, -e, '$SIG{PIPE} = "IGNORE"; $s = IO::Socket::INET->new(LocalPort => 7000, Listen => 9) or die;
      while ($c = $s->accept) { 1 while sysread $c, $b, 1 << 20; syswrite $c, "k"; close $c }']
    ready: {tcp_port: 7000}
"#;
/// Its client. An address and a number of MiB follow.
const SEND: &str = r#"perl -MIO::Socket::INET -e '$c = IO::Socket::INET->new(shift) or die $!; $b = "x" x (1 << 20);
  for (1 .. shift) { for ($at = 0; $at < length $b; $at += $n) { $n = syswrite $c, $b, length $b, $at or die $! } }
  shutdown $c, 1; sysread $c, $k, 1 or die "no answer"'"#;
/// Prints how many frames the links of the cluster's network have dropped.
const DROPPED: &str =
    "awk -F '[: ]+' 'NR > 2 { sub(/^ +/, \"\"); all += $5 + $13 } END { print all }' /proc/net/dev";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("base")?;
    let published = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let cluster = bench.cluster(NAME, &format!("{CLUSTER}publish: ['{published}:node2:7000']\n"))?;
    fs::create_dir(cluster.dir().join("shared"))?;
    cluster.up()?;
    let status = cluster.status()?;
    let sink =
        format!("{}:7000", status["nodes"][1]["addresses"][0].as_str().context("node2 has no address")?);
    let mut rows = Vec::new();
    for mib in [50, 500] {
        rows.push(delayed_link(bench, &cluster, &sink, mib)?);
    }
    for mib in [100, 1000] {
        let send = |prefix: &str, to: &str| {
            number(&cluster.on_host(&timed(&format!("{prefix} {SEND} {to} {mib}")))?)
        };
        let inside = format!("ip netns exec stead-{NAME}");
        let (own, direct) = interleaved(bench.runs, || send("", &published), || send(&inside, &sink))?;
        let name = format!("{mib} MiB through a published port, against the node's address");
        rows.push(Row::against(name, "ms", own, direct, Bounds::limit(1.5)));
    }
    for (files, kib) in [(1, 50 << 10), (1, 500 << 10), (1000, 1), (10_000, 1)] {
        rows.push(copy(bench, &cluster, files, kib)?);
    }
    Ok(rows)
}

fn delayed_link(bench: &Bench, cluster: &Cluster<'_>, sink: &str, mib: u32) -> Result<Row> {
    let send = || number(&cluster.on("node1", &timed(&format!("{SEND} {sink} {mib}")))?);
    let dropped = || number(&cluster.on_host(&format!("ip netns exec stead-{NAME} {DROPPED}"))?);
    let plain = repeated(bench.runs, send)?;
    cluster.run(&["fault", NAME, "--link", "node2:lan", "--delay", "1ms"])?;
    let before = dropped()?;
    let delayed = repeated(bench.runs, send)?;
    let lost = dropped()? - before;
    ensure!(lost == 0.0, "the delayed link has dropped {lost} frames");
    cluster.run(&["heal", NAME])?;
    let name = format!("{mib} MiB over a link with 1 ms of delay, against no fault");
    Ok(Row::against(name, "ms", delayed, plain, Bounds::limit(4.0)))
}

/// Both copies go to one directory of this host, which the node has mounted.
fn copy(bench: &Bench, cluster: &Cluster<'_>, files: u32, kib: u32) -> Result<Row> {
    cluster.on_host(&format!(
        "rm -rf from; for n in $(seq 0 100 {}); do
           mkdir -p from/$n; head -c {}K /dev/urandom | split -b {kib}K - from/$n/
         done; sync -f from",
        files - 1,
        files.min(100) * kib
    ))?;
    let clear = || cluster.on_host("rm -rf shared/from");
    let own = || {
        clear().and_then(|_| {
            milliseconds(|| cluster.run(&["node", "cp", "from", &format!("{NAME}/node1:/shared")]))
        })
    };
    let tar = || clear().and_then(|_| number(&cluster.on_host(&timed("tar c from | tar x -C shared"))?));
    let (own, tar) = interleaved(bench.runs, own, tar)?;
    let name = format!("node cp of {files} x {kib} KiB, against tar through a pipe");
    let limit = if files == 1 { 2.0 } else { 3.5 };
    Ok(Row::against(name, "ms", own, tar, Bounds::limit(limit).goal(1.5)))
}
