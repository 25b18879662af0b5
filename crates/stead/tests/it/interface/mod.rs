//! Checks the keys of JSON output, and that the files stored by each release still load. See `releases/README.md`.

pub mod faults;
mod output;
mod scenario;
mod stored;

use std::process::Command;
use stead_testkit::{binaries, released::Recording};

/// Returns the `stead` under test: this checkout's, or that of the release being recorded.
fn stead() -> Command {
    let recorded = Recording::requested().map(|release| release.checkout.join("build/stead"));
    Command::new(recorded.unwrap_or_else(|| binaries::stead().into()))
}
