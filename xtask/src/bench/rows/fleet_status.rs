//! Compares `stead fleet status` with `incus list` on a member.

use crate::bench::{
    Bench,
    measure::{interleaved, milliseconds, number, timed},
    row::{Bounds, Row},
};
use anyhow::{Result, ensure};
use stead_testkit::image;

const NAME: &str = "bench-status";
const CLUSTER: &str = "image: incus-node\nnodes: 3\nengine: incus\noverlays: [overlay]\n\
                       machine: {backend: namespace, disks: [{name: pool, size: 4GiB, role: storage}]}\n";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("incus-node")?;
    let cluster = bench.cluster(NAME, CLUSTER)?;
    let files = cluster.dir().join("overlay/srv");
    std::fs::create_dir_all(&files)?;
    image::tiny(&files, "tiny")?;
    cluster.up()?;
    cluster.on("node1", "incus image import /srv/tiny-metadata.tar /srv/tiny-rootfs.tar --alias tiny")?;
    let row = |(first, count, bounds): (u32, u32, Bounds)| {
        cluster.on(
            "node1",
            &format!(
                "for n in {{{first}..{count}}}; do incus launch tiny c$n --target node$((n % 3 + 1)); done"
            ),
        )?;
        let status = || {
            // The exit code is the cluster's health, and 3 means unknown.
            let status = bench.stead(["fleet", "status", "--cluster", NAME]).output()?.status;
            ensure!(matches!(status.code(), Some(0..3)), "fleet status has failed: {status}");
            Ok(())
        };
        let list = || number(&cluster.on("node1", &timed("incus list >/dev/null"))?);
        let (own, list) = interleaved(bench.runs, || milliseconds(status), list)?;
        let name = format!("fleet status with {count} containers, against incus list");
        Ok(Row::against(name, "ms", own, list, bounds))
    };
    [(1, 3, Bounds::limit(15.0).goal(6.0)), (4, 30, Bounds::limit(6.0).goal(2.0))]
        .into_iter()
        .map(row)
        .collect()
}
