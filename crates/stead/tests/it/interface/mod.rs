//! Compatibility tests: released interfaces may only grow, and files stored by a release must still load. See
//! `releases/README.md`.

mod faults;
mod flags;
mod output;
mod scenario;
mod schemas;
mod stored;

use std::{path::PathBuf, process::Command};
use stead_testkit::{binaries, released, released::Recording};

/// Returns the `stead` under test: this checkout's, or that of the release being recorded.
fn stead() -> Command {
    let recorded = Recording::requested().map(|release| release.checkout.join("build/stead"));
    Command::new(recorded.unwrap_or_else(|| binaries::stead().into()))
}

/// Returns the source tree that [`stead`] was built from.
fn checkout() -> PathBuf {
    Recording::requested().map_or_else(released::checkout, |release| release.checkout)
}
