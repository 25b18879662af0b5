//! Records the commit for `stead --version`, and makes sure that both binaries are linked statically.
//!
//! No other crate depends on this package, so a new commit recompiles only this package.

mod commit;
mod static_link;

use std::{env, io, path::Path};

/// The number of hexadecimal digits of the commit that `--version` shows.
const SHORT_COMMIT: usize = 12;

fn main() -> io::Result<()> {
    let package = env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default();
    let found = commit::find(&Path::new(&package).join("../.."));
    println!("cargo::rerun-if-changed=build");
    for path in &found.watched {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    let short = found.commit.as_ref().map_or("unknown commit", |commit| &commit[..SHORT_COMMIT]);
    println!("cargo::rustc-env=STEAD_BUILD_VERSION={} ({short})", env!("CARGO_PKG_VERSION"));
    if let Some(commit) = &found.commit {
        println!("cargo::rustc-env=STEAD_BUILD_COMMIT={commit}");
    }
    static_link::ensure()
}
