//! The `stead-ssh` symlink, which inventories set as `ansible_ssh_executable`.
//!
//! When invoked through this link, `stead` emulates ssh and runs the command through a node's agent or the engine's
//! exec API.

use crate::error::{Result, StepError};
use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

pub const LINK_NAME: &str = "stead-ssh";
/// The link's directory under the state directory. The emulator derives the state directory from the link's path.
const DIRECTORY: &str = "ansible";
/// The name of the file that identifies an instance. Its path is passed with ssh's `-F` option.
pub const CONNECTION_FILE: &str = "instance.json";

/// Creates or updates the `stead-ssh` symlink, and returns its path.
pub fn ensure(user_dir: &Path, exe: &Path) -> Result<PathBuf> {
    let directory = directory(user_dir);
    let path = directory.join(LINK_NAME);
    if fs::read_link(&path).is_ok_and(|to| to == exe) {
        return Ok(path);
    }
    fs::create_dir_all(&directory).map_err(StepError::io("create the Ansible state directory"))?;
    // Create the link under a temporary name and then rename it, because several processes may do this concurrently.
    let new = directory.join(format!("{LINK_NAME}.{}", std::process::id()));
    symlink(exe, &new)
        .and_then(|()| fs::rename(&new, &path))
        .map_err(StepError::io("create the stead-ssh symlink"))?;
    Ok(path)
}

/// Returns the directory for Ansible's files.
pub(crate) fn directory(user_dir: &Path) -> PathBuf {
    user_dir.join(DIRECTORY)
}

/// Returns the state directory that contains the link.
pub fn user_dir(link: &Path) -> &Path {
    link.parent().and_then(Path::parent).unwrap_or(Path::new("/"))
}

/// Returns whether `argument`, the process's `argv[0]`, is the `stead-ssh` link.
pub fn is_invoked_as_link(argument: &Path) -> bool {
    argument.file_name().is_some_and(|name| name == LINK_NAME)
}
