//! Files that the first release installed and the current one does not. They are replaced by an upgrade, and removed by
//! an uninstall.

use super::{InstallError, LXDRC, Step, write};
use crate::engine::Driver;
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_os::PathContext;

/// Directories of OpenNebula's source tree, below `im`, that the first release linked shared files to.
pub(super) const SOURCES: [&str; 2] = ["common.d", "node-probes.d"];
/// A probe that is no longer linked.
const SHEPHERD: &str = "host/beacon/monitord-client-shepherd.sh";
/// The part of [`LXDRC`] that was added later.
const ADDED_TO_LXDRC: &str = "# Seconds that an instance has to shut down.\n:shutdown_timeout: 120\n\n";

/// The steps of the first release that differ from the current ones.
pub(super) fn steps() -> Vec<Step> {
    let steps = [Driver::Lxd, Driver::Incus].into_iter().flat_map(|driver| {
        let path = PathBuf::from(format!("im/{}-probes.d/{SHEPHERD}", driver.name()));
        let link = Step::Link { to: path.clone(), path };
        let path = Path::new("etc/vmm").join(driver.name()).join("lxdrc");
        [link, Step::Configuration { path, text: LXDRC.replace(ADDED_TO_LXDRC, "") }]
    });
    steps.collect()
}

/// Removes the obsolete links, and updates configuration files that were never edited. Returns the paths of the latter.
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
