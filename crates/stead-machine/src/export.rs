//! Builds a machine's export: the mount tree with the host directories and files that its node mounts.
//!
//! The tree is attached only in the mount namespace of the node's init or of virtiofsd. On the host, its mount point
//! stays an empty directory. There is nothing to unmount after a kill, and deleting the machine's directory cannot
//! reach the user's files.

use crate::{Machine, MachineError};
use std::path::PathBuf;
use stead_os::{
    PathContext,
    mount_tree::{Entry, MountTree},
};
use stead_supervisor::files;

/// Returns the export's mount point, or `None` if the machine has no mounts.
pub(crate) fn dir(machine: &Machine) -> Option<PathBuf> {
    (!machine.extras.mounts.is_empty()).then(|| machine.dir.join("mounts"))
}

/// Builds the export for one boot, or returns `None` if the machine has no mounts.
pub(crate) fn build(machine: &Machine) -> Result<Option<MountTree>, MachineError> {
    let Some(dir) = dir(machine) else { return Ok(None) };
    files::private_dir(&dir).at("create", &dir)?;
    let mounts = machine.extras.mounts.iter();
    let entries: Vec<Entry<'_>> =
        mounts.map(|m| Entry { source: &m.source, read_only: m.read_only }).collect();
    // A node that shares the host's kernel could remount an unlocked mount, and container runtimes do so for volumes.
    let lock = !machine.backend.has_kernel() && entries.iter().any(|entry| entry.read_only);
    Ok(Some(MountTree::build(&dir, &entries, lock)?))
}
