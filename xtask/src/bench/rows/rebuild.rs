//! Measures `image build` when nothing has changed.

use crate::bench::{
    Bench,
    measure::{interleaved, output, seconds},
    row::Row,
    stead::needs_root,
};
use anyhow::Result;
use std::process::Command;

/// The maximum ratio to computing the digests of the layers. A no-op build must be fast enough to run before every `up`.
const GOAL: f64 = 0.2;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_root()?;
    bench.image("incus-node")?;
    let layers = bench.layers("incus-node")?;
    let build = || seconds(|| bench.image("incus-node"));
    let digests = || seconds(|| output(Command::new("sha256sum").args(&layers)));
    let (measured, floor) = interleaved(bench.runs, build, digests)?;
    Ok(vec![Row::against("no-change rebuild", "s", measured, floor, GOAL)])
}
