//! Measures the time from an installed package and an empty store to three ready Incus nodes, in a minimal Debian root.

use crate::bench::{
    Bench,
    measure::{interleaved, output, seconds},
    row::{Bounds, Row},
};
use anyhow::{Result, ensure};
use serde_json::Value;
use std::path::PathBuf;
use stead_testkit::root::{IMAGE_REGISTRY, Network, Packages, Root};

/// The ratio of `stead create` with an empty store to a plain download of the image plus a warm start.
const PULLED: Bounds = Bounds::limit(1.5).goal(1.5);
const IMAGE: &str = "incus-node";
const CLUSTER: &str = "bench-first";
const EMPTY_STORE: &str = "rm -rf /var/lib/stead/images; sync";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image(IMAGE)?;
    let packages = Packages::pack(&bench.stead, &["deb"]);
    let mut root = Root::start("bookworm", &packages.file(".deb"), Network::Isolated);
    output(&mut root.command("apt-get install --yes ./stead.deb"))?;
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
    Ok(vec![Row::against("first cluster, image from a loopback registry", "s", measured, floor, PULLED)])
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
