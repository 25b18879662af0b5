//! Tests of `kubernetes.runtime: crio`, with the image of examples/crio.

mod external_ip;
mod workloads;

use crate::common::World;
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};
use stead_testkit::{
    root::succeed,
    skip::{Skip, skip},
};

/// The directory of `crio` and `pinns`. `STEAD_TEST_CRIO` overrides it.
const BINARIES: &str = "/opt/stead-test/crio";
/// The example's name for the image.
const EXAMPLE_IMAGE: &str = "kubernetes-crio-node";
/// A different name, so that the tests do not replace an image that the host already has.
const IMAGE: &str = "t-crio-node";
const TIMEOUT: Duration = Duration::from_secs(300);

/// Copies the examples into the state directory, adds the binaries and builds [`IMAGE`]. Returns the copy of examples/crio.
fn build_image(w: &World) -> PathBuf {
    let binaries = env::var_os("STEAD_TEST_CRIO").map_or(BINARIES.into(), PathBuf::from);
    let programs = ["crio", "pinns"].map(|name| binaries.join(name));
    if let Some(missing) = programs.iter().find(|program| !program.exists()) {
        skip(Skip::MissingProgram(missing.display().to_string()));
    }
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    succeed(Command::new("cp").arg("-R").arg(examples).arg(&w.state));
    let dir = w.state.join("examples/crio");
    succeed(Command::new("install").arg("-Dt").arg(dir.join("cri-o/bin")).args(programs));
    let recipe = dir.join(format!("{EXAMPLE_IMAGE}.yaml"));
    replace_in(&recipe, EXAMPLE_IMAGE, IMAGE);
    w.ok(&["image", "build", recipe.to_str().unwrap()]);
    dir
}

#[track_caller]
fn replace_in(file: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(file).unwrap();
    assert!(text.contains(from), "{} lacks {from:?}", file.display());
    fs::write(file, text.replace(from, to)).unwrap();
}
