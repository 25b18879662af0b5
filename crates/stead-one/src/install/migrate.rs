//! Handles files that Stead's first release installed and the current release does not. An upgrade replaces them and an
//! uninstall removes them.

use super::{InstallError, LXDRC, Step, write};
use crate::driver::Driver;
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_os::PathContext;

/// The directories under `im` in which the first release expected OpenNebula's shared files. Its symlinks point into
/// these directories, which come from OpenNebula's source tree.
pub(super) const SOURCES: [&str; 2] = ["common.d", "node-probes.d"];
/// A probe that the first release linked and the current release does not.
const SHEPHERD: &str = "host/beacon/monitord-client-shepherd.sh";
/// The part of [`LXDRC`] that the first release did not have.
const ADDED_TO_LXDRC: &str = "# Seconds that an instance has to shut down.\n:shutdown_timeout: 120\n\n";

/// Returns the installation steps of the first release that differ from the current steps.
pub(super) fn steps() -> Vec<Step> {
    let steps = [Driver::Lxd, Driver::Incus].into_iter().flat_map(|driver| {
        let path = PathBuf::from(format!("im/{}-probes.d/{SHEPHERD}", driver.name()));
        let link = Step::Link { to: path.clone(), path };
        let path = Path::new("etc/vmm").join(driver.name()).join("lxdrc");
        [link, Step::Configuration { path, text: LXDRC.replace(ADDED_TO_LXDRC, "") }]
    });
    steps.collect()
}

/// Removes obsolete symlinks and updates configuration files that were never edited. Returns the updated files.
pub(super) fn upgrade(remotes: &Path) -> Result<Vec<PathBuf>, InstallError> {
    let mut updated = Vec::new();
    for step in steps().into_iter().filter(|step| step.is_installed(remotes)) {
        let path = remotes.join(step.path());
        if let Step::Configuration { .. } = step {
            write(&path, LXDRC, 0o644)?;
            updated.push(path);
        } else {
            fs::remove_file(&path).at("remove", &path)?;
        }
    }
    Ok(updated)
}
