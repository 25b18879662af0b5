//! Measures the time from an installed package and an empty store to three ready Incus nodes, in a minimal Debian root.

use crate::bench::{
    Bench,
    measure::{interleaved, output, repeated, seconds},
    row::Row,
    stead::{needs_program, needs_root},
};
use anyhow::{Result, ensure};
use serde_json::Value;
use std::path::{Path, PathBuf};
use stead_testkit::root::{IMAGE_REGISTRY, Network, Packages, Root};

/// The maximum ratio of `stead create` with an empty store to a plain download of the image plus a warm start.
const GOAL: f64 = 1.5;
const IMAGE: &str = "incus-node";
const CLUSTER: &str = "bench-first";
const EMPTY_STORE: &str = "rm -rf /var/lib/stead/images; sync";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_root()?;
    needs_program("docker-registry")?;
    bench.image(IMAGE)?;
    let packages = Packages::pack(&bench.stead, &["deb"]);
    let deb = packages.file(".deb");
    Ok(vec![pulled(bench, &deb)?, built(bench, &deb)?])
}

fn pulled(bench: &Bench, deb: &Path) -> Result<Row> {
    let mut root = installed(deb, Network::Isolated)?;
    let state = std::env::var_os("STEAD_STATE_DIR").map_or_else(|| "/var/lib/stead".into(), PathBuf::from);
    root.start_registry(&bench.stead, &std::path::absolute(state.join("images"))?, &[IMAGE]);
    let pull = format!("STEAD_IMAGE_REGISTRY={IMAGE_REGISTRY} stead create {CLUSTER}");
    let measured = || {
        output(&mut root.command(EMPTY_STORE))?;
        create(&root, &pull)
    };
    // One curl process downloads the blobs to the same filesystem, without verifying or syncing them.
    let download = format!("cd blobs; curl -fsS --remote-name-all {}", root.blob_urls(IMAGE).join(" "));
    let floor = || {
        output(&mut root.command("rm -rf blobs; mkdir blobs; sync"))?;
        Ok(seconds(|| output(&mut root.command(&download)))? + create(&root, &pull)?)
    };
    // This run also fills the store for the first baseline.
    measured()?;
    let (measured, floor) = interleaved(bench.runs, measured, floor)?;
    Ok(Row::against("first cluster, image from a loopback registry", "s", measured, floor, GOAL))
}

/// The result includes the download of Debian's packages, so it depends on the mirror.
fn built(bench: &Bench, deb: &Path) -> Result<Row> {
    let root = installed(deb, Network::Host)?;
    let measured = repeated(bench.slow_runs(), || {
        output(&mut root.command(EMPTY_STORE))?;
        create(&root, &format!("stead create {CLUSTER} --no-internet"))
    })?;
    Ok(Row::without_goal("first cluster, image built locally", "s", measured))
}

fn installed(deb: &Path, network: Network) -> Result<Root> {
    let root = Root::start("bookworm", deb, network);
    output(&mut root.command("apt-get install --yes ./stead.deb"))?;
    Ok(root)
}

/// Returns the duration of a command that creates the cluster. Then checks the cluster and deletes it.
fn create(root: &Root, command: &str) -> Result<f64> {
    let took = seconds(|| output(&mut root.command(command)))?;
    let status: Value =
        serde_json::from_str(&output(&mut root.command(&format!("stead status {CLUSTER} --json")))?)?;
    let nodes = status["nodes"].as_array().into_iter().flatten();
    let online = nodes.filter(|node| node["engine"]["state"] == "online").count();
    ensure!(online == 3, "{online} of 3 nodes are online");
    output(&mut root.command(&format!("stead down {CLUSTER}")))?;
    Ok(took)
}
