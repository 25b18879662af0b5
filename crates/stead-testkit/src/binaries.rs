//! Finds the binaries under test: those in `$STEAD_TEST_BINARIES`, or else those that were built with the tests.
//!
//! The variable lets quickly compiled tests run the release binaries. Compiling the tests in the release profile would
//! repeat link-time optimisation for each of them.

use std::{
    env,
    path::{Path, PathBuf},
    sync::LazyLock,
};

/// The environment variable that names the directory of the binaries.
pub const DIR_VARIABLE: &str = "STEAD_TEST_BINARIES";

/// Returns the path of `stead`.
pub fn stead() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| find("stead"));
    &PATH
}

/// Returns the path of `stead-node`. It is a target of the `stead` package, so `cargo test --workspace` builds it and
/// `cargo test -p stead-node` does not.
pub fn stead_node() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| find("stead-node"));
    &PATH
}

/// Returns where the test executable `test` looks for the binary `name`.
pub fn path_for(test: &Path, name: &str) -> PathBuf {
    match env::var_os(DIR_VARIABLE) {
        Some(dir) => PathBuf::from(dir).join(name),
        None => test.parent().unwrap().with_file_name(name),
    }
}

fn find(name: &str) -> String {
    let path = path_for(&env::current_exe().unwrap(), name);
    assert!(path.is_absolute(), "{DIR_VARIABLE} must be an absolute path");
    assert!(path.exists(), "{} not found: run the tests with `cargo xtask test`", path.display());
    path.into_os_string().into_string().unwrap()
}
