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
        None => profile_dir(test).join(name),
    }
}

/// Returns the directory of the programs that Cargo has built together with `test`, which is in `build/PACKAGE/HASH/out`.
fn profile_dir(test: &Path) -> &Path {
    test.ancestors().nth(5).unwrap()
}

/// Returns the path of a Cargo example that was built with the tests.
pub fn example(name: &str) -> PathBuf {
    profile_dir(&env::current_exe().unwrap()).join("examples").join(name)
}

fn find(name: &str) -> String {
    let path = path_for(&env::current_exe().unwrap(), name);
    assert!(path.is_absolute(), "{DIR_VARIABLE} must be an absolute path");
    assert!(path.exists(), "{} not found: run the tests with `cargo xtask test`", path.display());
    path.into_os_string().into_string().unwrap()
}
