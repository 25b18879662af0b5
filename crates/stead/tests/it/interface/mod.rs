//! The compatibility promises: what a release offered may only grow, and what it stored must open. See `releases/README.md`.

mod flags;
mod output;
mod schemas;
mod stored;

use std::{path::PathBuf, process::Command};
use stead_testkit::released::{self, Recording};

/// The `stead` under test: this checkout's, or that of the release being recorded.
fn stead() -> Command {
    let recorded = Recording::requested().map(|release| release.checkout.join("build/stead"));
    Command::new(recorded.unwrap_or_else(|| env!("CARGO_BIN_EXE_stead").into()))
}

/// The source tree of [`stead`].
fn checkout() -> PathBuf {
    Recording::requested().map_or_else(released::checkout, |release| release.checkout)
}
