//! Compares `image build` into an empty store with running mmdebstrap and mksquashfs on the same packages.

use crate::bench::{
    Bench,
    measure::{interleaved, median, output, seconds},
    row::{Bounds, Row},
};
use anyhow::{Context, Result, bail};
use std::{fs, path::Path, process::Command};
use stead_spec::{
    Recipe,
    recipe::{Base, Debian},
};

/// The ratio of the `image build` time to that of the manual commands, which produce no kernel and no initrd.
const COLD: Bounds = Bounds::limit(1.5).goal(1.0);
/// The same for the next build in that store, with one more package.
const ADDED: Bounds = Bounds::limit(0.45).goal(0.4);
const IMAGE: &str = "incus-node";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    let file = bench.recipe(IMAGE);
    let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let recipe = Recipe::from_yaml(&file.to_string_lossy(), &text)?;
    let Base::Debian(debian) = recipe.base else {
        bail!("{IMAGE} is not built from Debian packages");
    };
    let mut added = Vec::new();
    let measured = || {
        let state = tempfile::tempdir()?;
        let build = |recipe: &Path| {
            seconds(|| {
                output(bench.stead(["image", "build"]).arg(recipe).env("STEAD_STATE_DIR", state.path()))
            })
        };
        let (cold, more) = (build(&file)?, state.path().join("more.yaml"));
        let base = format!("{{debian: {{suite: {}, packages: [hello]}}}}", debian.suite);
        fs::write(&more, format!("name: more\nextends: {IMAGE}\nbase: {base}\n"))?;
        added.push(build(&more)?);
        Ok(cold)
    };
    let floor = || by_hand(&debian);
    let (measured, floor) = interleaved(bench.slow_runs(), measured, floor)?;
    Ok(vec![
        Row::against(format!("cold build of {IMAGE}"), "s", measured, floor, COLD),
        Row::against("the same with one more package", "s", median(added), floor, ADDED),
    ])
}

/// Times the equivalent manual commands, with the same packages, variant and compression.
fn by_hand(debian: &Debian) -> Result<f64> {
    let work = tempfile::tempdir()?;
    let (tree, squashfs) = (work.path().join("tree"), work.path().join("root.squashfs"));
    seconds(|| {
        let mut bootstrap = Command::new("mmdebstrap");
        bootstrap.args(["--mode=root", "--variant=essential", "--skip=check/qemu", "--quiet"]);
        if !debian.packages.is_empty() {
            bootstrap.arg(format!("--include={}", debian.packages.join(",")));
        }
        if !debian.components.is_empty() {
            bootstrap.arg(format!("--components={}", debian.components.join(",")));
        }
        bootstrap.arg(&debian.suite).arg(&tree).args(&debian.mirror);
        output(&mut bootstrap)?;
        output(Command::new("mksquashfs").arg(&tree).arg(&squashfs).args([
            "-comp",
            "zstd",
            "-Xcompression-level",
            "3",
            "-no-progress",
            "-quiet",
        ]))
    })
}
