//! Compares the time from QEMU power-on to a ready agent on the minimal kernel and on Debian's kernel.

use crate::bench::{
    Bench,
    measure::median,
    row::Row,
    rows::qemu_boot,
    stead::{needs_program, needs_root},
};
use anyhow::Result;

/// The baseline image, and the same image with the minimal kernel.
const IMAGES: [&str; 2] = ["base", "base-minimal"];
const CLUSTER_NAME: &str = "bench-kernel";
/// The minimal kernel must boot at least 1.7 times as fast.
const GOAL: f64 = 0.59;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    needs_root()?;
    needs_program("qemu-system-x86_64")?;
    IMAGES.iter().try_for_each(|image| bench.image(image))?;
    let mut seconds = [Vec::new(), Vec::new()];
    let runs = bench.slow_runs();
    for run in 0..runs {
        for (image, seconds) in IMAGES.iter().zip(&mut seconds) {
            let file = format!("image: {image}\nnodes: 1\nmachine: {{ backend: qemu }}\nengine: none\n");
            let cluster = bench.cluster(CLUSTER_NAME, &file)?;
            cluster.up()?;
            seconds.push(qemu_boot::age_s(CLUSTER_NAME)?);
            cluster.check_healthy(1)?;
            cluster.down()?;
        }
        eprintln!(
            "bench:   run {} of {runs}: {:.2}, minimal kernel {:.2}",
            run + 1,
            seconds[0][run],
            seconds[1][run]
        );
    }
    let [debian, minimal] = seconds.map(median);
    Ok(vec![Row::against("qemu power-on to agent ready, minimal kernel", "s", minimal, debian, GOAL)])
}
