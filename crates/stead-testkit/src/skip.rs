//! The reasons why a test may be unable to run on a host, and functions that skip a test if a requirement is not met.
//!
//! [`skip`] unwinds to the enclosing [`Parts::run`](crate::parts::Parts::run) or `#[stead_test]`, so it works from
//! helper functions and runs destructors. In CI, every skip fails the run unless [`Skip::allowed_in_ci`] lists it.

use serde::{Deserialize, Serialize};
use std::{
    fmt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

/// Prefix of the output line that carries a [`Skip`] as JSON.
pub const SKIP_PREFIX: &str = "SKIP ";

/// Set once a `#[stead_test]` has started in this process.
pub(crate) static DECLARED: AtomicBool = AtomicBool::new(false);

/// Why a test cannot run here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Skip {
    NotRoot,
    MissingProgram(String),
    MissingImage(String),
    MissingDevice(PathBuf),
    /// A package mirror or module proxy is unreachable.
    Unreachable(String),
    NoCgroupV2,
    NoCapSysResource,
    /// Any other unmet requirement, described as free text.
    Other(String),
}

impl Skip {
    /// Returns the reason why this skip is allowed in CI, or `None` if the skip fails the CI run.
    pub fn allowed_in_ci(&self) -> Option<&'static str> {
        match self {
            Self::NoCgroupV2 => Some("the CI host boots with cgroup v1, and a test cannot change that"),
            Self::NoCapSysResource => {
                Some("the CI sandbox drops this capability, which an online ext4 resize needs")
            }
            Self::MissingProgram(program) if program == "firecracker" => {
                Some("neither Debian nor conda-forge packages Firecracker")
            }
            Self::MissingProgram(program) if program.ends_with("/crio") => {
                Some("neither Debian nor conda-forge packages CRI-O")
            }
            _ => None,
        }
    }
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotRoot => f.write_str("needs root"),
            Self::MissingProgram(program) => write!(f, "{program} is not installed"),
            Self::MissingImage(image) => {
                write!(f, "image {image} is not built: run `make images IMAGES={image}`")
            }
            Self::MissingDevice(path) => write!(f, "{} does not exist", path.display()),
            Self::Unreachable(what) => write!(f, "cannot reach {what}"),
            Self::NoCgroupV2 => f.write_str("needs cgroup v2"),
            Self::NoCapSysResource => f.write_str("needs CAP_SYS_RESOURCE"),
            Self::Other(reason) => f.write_str(reason),
        }
    }
}

#[track_caller]
fn assert_declared() {
    assert!(DECLARED.load(Ordering::Relaxed), "a test with requirements must use #[stead_test]");
}

/// Ends the current test, or the current part of it, as skipped.
#[track_caller]
pub fn skip(reason: Skip) -> ! {
    assert_declared();
    std::panic::resume_unwind(Box::new(reason))
}

/// Skips the test unless all of these programs are installed.
#[track_caller]
pub fn require_programs(programs: &[&str]) {
    assert_declared();
    if let Some(missing) = programs.iter().find(|program| stead_os::command::find(program).is_none()) {
        skip(Skip::MissingProgram((*missing).to_owned()));
    }
}

/// Skips the test unless the device node exists.
#[track_caller]
pub fn require_device(path: &str) {
    assert_declared();
    if !Path::new(path).exists() {
        skip(Skip::MissingDevice(path.into()));
    }
}

/// Returns the path of the image store: `$STEAD_TEST_STORE` if set, otherwise the store that `make images` fills. Skips
/// the test if one of `images` is missing.
#[track_caller]
pub fn require_images(images: &[&str]) -> PathBuf {
    assert_declared();
    let store = std::env::var_os("STEAD_TEST_STORE").map_or("/var/lib/stead/images".into(), PathBuf::from);
    if let Some(missing) = images.iter().find(|image| !store.join("images").join(image).exists()) {
        skip(Skip::MissingImage((*missing).to_owned()));
    }
    store
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::needs::{Needs, run};
    use std::panic::catch_unwind;

    #[test]
    fn a_missing_program_is_a_skip_that_ci_rejects() {
        run(Needs::files(), || {
            require_programs(&["sh"]);
            let payload = catch_unwind(|| require_programs(&["sh", "stead-no-such-program"])).unwrap_err();
            let reason = payload.downcast::<Skip>().unwrap();
            assert_eq!(reason.to_string(), "stead-no-such-program is not installed");
            assert_eq!(reason.allowed_in_ci(), None);
        });
    }
}
