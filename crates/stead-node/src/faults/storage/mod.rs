//! Faults of single files and blocks. They reach only the node's own disks, and never a directory of the host.

mod damage;
mod failed_write;
mod write_back;

pub(super) use damage::damage;
pub(super) use failed_write::{check_kernel, fail_one_write};
pub(super) use write_back::write_back;

use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_init::{disks, sys::mounts};
use stead_os::mountinfo::{self, Mount};
use stead_spec::node::RootUpper;

const PAGE_BYTES: u64 = 4096;
/// The most directory entries that one fault looks at.
const MAX_ENTRIES: usize = 1_000_000;

/// The writable filesystems on the node's disks.
pub(super) struct Storage {
    mounts: Vec<Mount>,
    /// Their mount points.
    tops: Vec<PathBuf>,
}

impl Storage {
    pub fn observe(root: &RootUpper) -> Self {
        let devices: Vec<PathBuf> = disks::attached().into_iter().map(|(_, device)| device).collect();
        let mounts = mounts::current();
        let is_of_disk = |mount: &&Mount| {
            !mount.is_read_only()
                && fs::canonicalize(&mount.source).is_ok_and(|source| devices.contains(&source))
        };
        let mut tops: Vec<PathBuf> = mounts.iter().filter(is_of_disk).map(|mount| mount.at.clone()).collect();
        // The disk below a persistent root is not in the mount table.
        tops.extend(matches!(root, RootUpper::Disk(_)).then(|| "/".into()));
        Self { mounts, tops }
    }

    /// Returns the filesystem that has this path, if it is on a disk.
    pub fn mount_of(&self, path: &Path) -> Option<&Mount> {
        mountinfo::containing(&self.mounts, path).filter(|mount| self.tops.contains(&mount.at))
    }

    /// Returns whether a single write to this path can be made to fail. A directory has no pages of its own.
    pub fn can_fail_writes(&self, path: &Path) -> bool {
        !path.is_dir() && self.mount_of(path).is_some_and(|mount| mount.filesystem == "ext4")
    }

    /// Returns the regular files that are not empty. Follows no links, and enters no other filesystem.
    fn files(&self) -> Vec<(PathBuf, fs::Metadata)> {
        let mut files = Vec::new();
        let mut directories = self.tops.clone();
        let mut budget = MAX_ENTRIES;
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten().take(budget) {
                budget -= 1;
                let path = entry.path();
                if self.mounts.iter().any(|mount| mount.at == path) {
                    continue;
                }
                match entry.metadata() {
                    Ok(metadata) if metadata.is_dir() => directories.push(path),
                    Ok(metadata) if metadata.is_file() && metadata.len() > 0 => files.push((path, metadata)),
                    _ => {}
                }
            }
        }
        files
    }
}

/// Returns a random number below `limit`, which must not be 0.
fn random_below(limit: u64) -> io::Result<u64> {
    Ok(u64::from_ne_bytes(stead_os::random()?) % limit)
}

/// Commits the journal of the filesystem that has `directory`, without writing the data of other files.
fn commit_journal(directory: &Path) -> io::Result<()> {
    use rustix::fs::{Mode, OFlags};
    let unrelated =
        rustix::fs::open(directory, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR)?;
    Ok(rustix::fs::fsync(unrelated)?)
}
