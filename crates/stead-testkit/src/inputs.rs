//! Finds the inputs that take minutes to build, such as a kernel or an earlier release.
//!
//! A test names them with `inputs(..)`. Before the test starts, the runner gets each from tools/test-input.sh, which
//! builds it once and caches it outside the checkout.

use std::{collections::BTreeMap, env, path::PathBuf};

/// Set by the runner to a JSON object with the path of each input.
pub const VARIABLE: &str = "STEAD_TEST_INPUTS";

/// Returns the path of an input.
///
/// # Panics
/// Panics unless the test declares the input, and was started by the runner.
#[track_caller]
pub fn path(name: &str) -> PathBuf {
    let paths = env::var(VARIABLE).expect("run this test with `cargo xtask test`");
    let mut paths: BTreeMap<String, PathBuf> = serde_json::from_str(&paths).expect(VARIABLE);
    paths.remove(name).unwrap_or_else(|| panic!("declare this test with `inputs({name:?})`"))
}
