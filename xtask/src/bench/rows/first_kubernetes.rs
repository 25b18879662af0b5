//! Compares the first Kubernetes cluster, whose programs come from a local mirror, with the first Incus cluster. Both
//! start from an empty store and an empty Go cache.

use crate::bench::{
    Bench,
    measure::{interleaved, output, seconds},
    row::{Bounds, Row},
};
use anyhow::Result;
use stead_testkit::upstream::Upstream;

const FIRST: Bounds = Bounds::limit(2.6).goal(2.0);
const NAME: &str = "bench-first";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("kubernetes-node")?;
    let upstream = Upstream::start(&bench.stead, &bench.show("kubernetes-node")?);
    let first = |engine: &str| {
        let state = tempfile::tempdir_in("/var/tmp")?;
        let stead = |arguments: &[&str]| {
            let mut command = bench.stead(arguments);
            command.env("STEAD_STATE_DIR", state.path()).env("GOCACHE", state.path().join("go"));
            output(upstream.configure(&mut command))
        };
        let took = seconds(|| stead(&["create", NAME, "--engine", engine, "--no-internet"]));
        stead(&["down", NAME, "--if-exists"])?;
        took
    };
    let (kubernetes, incus) = interleaved(bench.slow_runs(), || first("kubernetes"), || first("incus"))?;
    Ok(vec![Row::against("first Kubernetes cluster, against Incus", "s", kubernetes, incus, FIRST)])
}
