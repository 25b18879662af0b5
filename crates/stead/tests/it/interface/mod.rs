//! Compatibility tests: released interfaces may only grow, and files stored by a release must still load. See
//! `releases/README.md`.

pub mod faults;
mod flags;
mod output;
mod scenario;
mod schemas;
mod stored;

use std::{path::PathBuf, process::Command};
use stead_testkit::{
    binaries, released,
    released::{Recording, lists},
};

/// Returns the `stead` under test: this checkout's, or that of the release being recorded.
fn stead() -> Command {
    let recorded = Recording::requested().map(|release| release.checkout.join("build/stead"));
    Command::new(recorded.unwrap_or_else(|| binaries::stead().into()))
}

/// Returns the source tree that [`stead`] was built from.
fn checkout() -> PathBuf {
    Recording::requested().map_or_else(released::checkout, |release| release.checkout)
}

#[test]
fn a_recording_changes_only_the_entries_of_its_release() {
    let mut list = lists::List::parse("[old]\ndropped\nkept\n");
    list.record("new", &["kept".to_owned(), "mistake".to_owned()].into());
    list.record("new", &["added".to_owned(), "kept".to_owned()].into());
    let text = "[new]\nadded\n\n[new old]\nkept\n\n[old]\ndropped\n";
    assert_eq!(list.to_string(), text);
    assert_eq!(lists::List::parse(text).to_string(), text);
}
