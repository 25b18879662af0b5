//! Keeps logs in memory on a node with a persistent root, so that faults of its disk do not harm them.

use crate::sys::mounts::mount_filesystem;
use rustix::mount::mount_bind;
use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};
use stead_spec::agent::LOG_DIRECTORIES;

const MEMORY: &str = "/run/stead/log";

/// Mounts a directory in memory on each log directory. Call this again after a volume may have hidden them.
pub fn mount() -> io::Result<()> {
    if !Path::new(MEMORY).exists() {
        fs::create_dir_all(MEMORY)?;
        mount_filesystem("log", Path::new(MEMORY), "tmpfs", &[], "mode=0750")?;
    }
    for name in LOG_DIRECTORIES {
        let source = Path::new(MEMORY).join(name);
        let target = Path::new("/var/log").join(name);
        fs::create_dir_all(&source)?;
        fs::create_dir_all(&target)?;
        let covered = fs::metadata(&target)?;
        if covered.dev() != fs::metadata(&source)?.dev() {
            fs::set_permissions(&source, fs::Permissions::from_mode(covered.mode()))?;
            mount_bind(&source, &target)?;
        }
    }
    Ok(())
}
