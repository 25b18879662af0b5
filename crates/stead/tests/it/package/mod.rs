//! Tests of the ways to get Stead: the packages, `cargo install`, the GitHub Action and the release scripts.

mod build_script;
mod contents;
mod install;
mod release;

use std::path::Path;

fn stead() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_stead"))
}
