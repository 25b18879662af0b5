//! Mounts filesystems and reads the node's mount table, which `stead_os::mountinfo` parses.

use rustix::mount::{MountFlags, mount};
use serde::{Deserialize, Serialize};
use std::{ffi::CString, io, path::Path};
use stead_os::{mountinfo, mountinfo::Mount};

/// Returns the mounts of this mount namespace, oldest first, or nothing if /proc is not mounted.
pub fn current() -> Vec<Mount> {
    mountinfo::read().unwrap_or_default()
}

/// A mount flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Flag {
    /// Read-only.
    Ro,
    /// Ignore set-user-ID and set-group-ID bits.
    Nosuid,
    /// Disallow access to device nodes.
    Nodev,
    /// Disallow execution.
    Noexec,
}

/// Mounts a filesystem with mount(2).
pub fn mount_filesystem(
    source: &str,
    target: &Path,
    filesystem: &str,
    flags: &[Flag],
    data: &str,
) -> io::Result<()> {
    let flags = flags.iter().fold(MountFlags::empty(), |all, flag| {
        all | match flag {
            Flag::Ro => MountFlags::RDONLY,
            Flag::Nosuid => MountFlags::NOSUID,
            Flag::Nodev => MountFlags::NODEV,
            Flag::Noexec => MountFlags::NOEXEC,
        }
    });
    let data = CString::new(data)?;
    Ok(mount(source, target, filesystem, flags, data.as_c_str())?)
}
