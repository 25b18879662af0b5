//! Compares `stead machine run` with Firecracker alone. `bench/firecracker.sh` takes the measurements.

use crate::bench::{
    Bench,
    measure::{median, output},
    row::{Row, Skip},
    stead::needs_program,
};
use anyhow::{Result, ensure};
use std::{fs::File, process::Command};

/// The maximum ratio of the time until a command's output to the time until that of a trivial init.
const GOAL: f64 = 1.15;

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    ensure!(File::options().write(true).open("/dev/kvm").is_ok(), Skip("needs access to /dev/kvm".into()));
    ensure!(stead_os::command::find("firecracker").is_some(), Skip("firecracker is not on the PATH".into()));
    needs_program("busybox")?;
    bench.image("base")?;
    let mut script = Command::new(bench.root.join("bench/firecracker.sh"));
    let text = output(script.arg(&bench.stead).arg(bench.runs.to_string()))?;
    let microseconds: Vec<f64> = text.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
    let column = |index: usize| median(microseconds.iter().skip(index).step_by(2).copied().collect()) / 1e6;
    Ok(vec![Row::against("a command in Firecracker", "s", column(0), column(1), GOAL)])
}
