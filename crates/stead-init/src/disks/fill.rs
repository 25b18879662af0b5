//! Fills a filesystem with a file that has no name. The filesystem therefore frees the space after a power cut, too.

use super::BY_SERIAL;
use crate::sys::mounts;
use rustix::{
    fs::{FallocateFlags, Mode, OFlags, fallocate, fstatvfs},
    io::Errno,
};
use std::{
    collections::BTreeMap,
    fs,
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};
use stead_spec::node::RootUpper;

/// The smallest allocation, in bytes.
const BLOCK: u64 = 4096;

/// The file that fills each disk, by the disk's serial number.
static FILES: Mutex<BTreeMap<String, File>> = Mutex::new(BTreeMap::new());

fn files() -> MutexGuard<'static, BTreeMap<String, File>> {
    FILES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Fills the filesystem on a disk, and returns whether the disk is mounted. `root` is the node's root. Blocks.
pub fn fill(serial: &str, root: &RootUpper) -> io::Result<bool> {
    let Some(dir) = mount_point(serial, root) else { return Ok(false) };
    let mut files = files();
    let file =
        File::from(rustix::fs::open(&dir, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RUSR)?);
    grow(&file)?;
    files.insert(serial.to_owned(), file);
    Ok(true)
}

/// Takes the space that has become free on a filled disk. Blocks.
pub fn refill(serial: &str) -> io::Result<()> {
    files().get(serial).map_or(Ok(()), grow)
}

/// Frees the space of a filled disk. Blocks.
pub fn free(serial: &str) {
    files().remove(serial);
}

/// Frees all disks. ext4 records an error if it becomes read-only while a file without a name is open. Blocks.
pub fn free_all() {
    files().clear();
}

fn mount_point(serial: &str, root: &RootUpper) -> Option<PathBuf> {
    let device = fs::canonicalize(Path::new(BY_SERIAL).join(serial)).ok();
    let mut mounts = mounts::current().into_iter().filter(|mount| !mount.is_read_only() && mount.at.is_dir());
    let own = mounts.find(|mount| device.is_some() && fs::canonicalize(&mount.source).ok() == device);
    // The disk below a persistent root is not in the mount table.
    own.map(|mount| mount.at)
        .or_else(|| matches!(root, RootUpper::Disk(own) if own == serial).then(|| "/".into()))
}

/// Adds all free blocks to the file, including those reserved for root. Blocks.
fn grow(file: &File) -> io::Result<()> {
    let space = fstatvfs(file)?;
    let mut bytes = space.f_bfree.saturating_mul(space.f_frsize);
    while bytes >= BLOCK {
        let length = file.metadata()?.len();
        match fallocate(file, FallocateFlags::empty(), length, bytes / BLOCK * BLOCK) {
            Ok(()) => {}
            Err(Errno::NOSPC) => bytes /= 2,
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}
