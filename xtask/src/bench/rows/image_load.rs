//! Compares `stead image load` into one node with unpacking the archive and syncing its files.

use crate::bench::{
    Bench,
    measure::{interleaved, milliseconds, number, output, timed},
    row::{Bounds, Row},
};
use anyhow::Result;
use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

const NAME: &str = "bench-load";
const CLUSTER: &str = "image: kubernetes-node\nnodes: 1\nmachine: {backend: namespace, disks: [{name: data, size: 8GiB, role: data}]}\n";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("kubernetes-node")?;
    let cluster = bench.cluster(NAME, CLUSTER)?;
    cluster.up()?;
    let row = |mib: u64| {
        // The runtime would skip the layers of an image that it already has.
        let new_archive = || {
            cluster.on_host("rm -rf root state random.tar files")?;
            random_image(bench, cluster.dir(), mib << 20)?;
            cluster.on_host("sync -f random.tar")
        };
        let load = || {
            new_archive().and_then(|_| milliseconds(|| cluster.run(&["image", "load", NAME, "random.tar"])))
        };
        let unpack = timed("mkdir files; tar xf random.tar -C files; find files -type f -exec sync {} +");
        let (own, plain) = interleaved(bench.slow_runs(), load, || {
            new_archive().and_then(|_| number(&cluster.on_host(&unpack)?))
        })?;
        Ok(Row::against(
            format!("image load of {mib} MiB, against tar and sync"),
            "ms",
            own,
            plain,
            Bounds::limit(8.0).goal(3.0),
        ))
    };
    [30, 300].into_iter().map(row).collect()
}

/// Writes the archive of a container image with one incompressible file.
pub fn random_image(bench: &Bench, dir: &Path, bytes: u64) -> Result<PathBuf> {
    fs::create_dir(dir.join("root"))?;
    let mut random = fs::File::open("/dev/urandom")?.take(bytes);
    io::copy(&mut random, &mut fs::File::create(dir.join("root/data"))?)?;
    let recipe = "name: random\nkind: container\nbase: scratch\noverlays: [root]\n";
    fs::write(dir.join("random.yaml"), recipe)?;
    for arguments in [&["build", "random.yaml"][..], &["export", "random", "-o", "random.tar"]] {
        output(
            bench.stead(["image"]).args(arguments).current_dir(dir).env("STEAD_STATE_DIR", dir.join("state")),
        )?;
    }
    Ok(dir.join("random.tar"))
}
