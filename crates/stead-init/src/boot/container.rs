//! Gives a privileged container on a namespace node the node's own protection of the host's kernel settings.

use super::{BootPlan, HOST_PROC, NAMESPACED_SYSCTLS, Step, UNMASKED_DIR, apply::apply};
use crate::sys::{mounts::Flag, sysctl::SHADOWS};
use rustix::fs::{StatVfsMountFlags, statvfs};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Protects the /proc below `root`. Call this in the container's mount namespace, while the node's files are visible.
pub fn protect_container(root: &Path) -> io::Result<()> {
    // The container may have no /proc, or a bind mount of the node's.
    if !statvfs(root.join("proc/sys")).is_ok_and(|found| !found.f_flag.contains(StatVfsMountFlags::RDONLY)) {
        return Ok(());
    }
    let mut plan = plan(root, &files_below(Path::new(SHADOWS)));
    // Rootless containers inside this one need a fully visible proc. A bind mount of the node's /dev has one already.
    let unmasked = root.join(UNMASKED_DIR);
    if !unmasked.exists() {
        plan.optional(Step::Private { path: unmasked.clone() });
        plan.optional_mount(
            "proc",
            unmasked.join("proc"),
            "proc",
            &[Flag::Nosuid, Flag::Nodev, Flag::Noexec],
            "",
        );
    }
    apply(&plan, drop).map_err(io::Error::other)
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files_below(&entry.path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// `shadows` are the node's copies of host-wide sysctls, which the container shares.
fn plan(root: &Path, shadows: &[PathBuf]) -> BootPlan {
    let mut plan = BootPlan::default();
    let sysctls = root.join("proc/sys");
    // Each of these becomes a mount of its own, so it stays writable when the mount below it is made read-only.
    for path in [sysctls.clone()].into_iter().chain(NAMESPACED_SYSCTLS.map(|part| sysctls.join(part))) {
        plan.required(Step::Expose { source: path.clone(), target: path });
    }
    for copy in shadows {
        if let Some(key) = copy.strip_prefix(SHADOWS).ok().filter(|key| *key != Path::new("")) {
            plan.required(Step::Expose { source: copy.clone(), target: sysctls.join(key) });
        }
    }
    plan.required(Step::ReadOnly { path: sysctls });
    for part in HOST_PROC {
        plan.required(Step::ReadOnly { path: root.join("proc").join(part) });
    }
    plan
}
