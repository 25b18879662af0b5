//! Locks raw image files, so that no two hosts mount one disk.
//!
//! The locks are those of QEMU (`raw_apply_lock_bytes` in its block/file-posix.c), so they also exclude KVM guests and
//! qemu-img. They belong to the open file that the disk's loop devices use. The kernel therefore holds them for exactly as
//! long as the disk is mounted in any mount namespace, without a process. QEMU's tools lock qcow2 images themselves.

use super::DiskError;
use crate::document::{Disk, ImageFormat};
use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::{LoopDevice, PathContext, file_lock, loop_device::Options, poll::Poller};

/// The byte that every user of an image locks (`RAW_LOCK_PERM_BASE` + `BLK_PERM_CONSISTENT_READ`).
const READS: i64 = 100;
/// The byte that a writer locks (`RAW_LOCK_PERM_BASE` + `BLK_PERM_WRITE`).
const WRITES: i64 = 101;
/// The byte that is locked to exclude other writers (`RAW_LOCK_SHARED_BASE` + `BLK_PERM_WRITE`).
const DENIES_WRITES: i64 = 201;
/// How long to wait for a lock. The kernel detaches a loop device shortly after its unmount.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An open and locked image file.
#[derive(Debug)]
pub(super) struct LockedImage {
    file: File,
    path: PathBuf,
}

impl LockedImage {
    /// Locks an image for one writer, or for any number of readers. Returns `None` if its filesystem has no locks.
    ///
    /// # Errors
    /// Fails with [`DiskError::Locked`] if a conflicting lock is still held after [`TIMEOUT`].
    pub(super) fn acquire(path: &Path, read_only: bool) -> Result<Option<Self>, DiskError> {
        let poller = Poller::new(TIMEOUT, POLL_INTERVAL);
        loop {
            let file = File::options().read(true).write(!read_only).open(path).at("open", path)?;
            match try_lock(&file, read_only) {
                Err(error) if is_unsupported(&error) => return Ok(None),
                locked => {
                    if locked.at("lock", path)? {
                        return Ok(Some(Self { file, path: path.to_owned() }));
                    }
                }
            }
            // Release the bytes that were taken, or two waiting hosts would exclude each other.
            drop(file);
            if !poller.wait_blocking() {
                return Err(DiskError::Locked(path.to_owned()));
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Attaches the image to a loop device, which keeps the lock after this value is dropped.
    pub(super) fn attach(&self, options: &Options) -> Result<LoopDevice, DiskError> {
        Ok(LoopDevice::attach_open(&self.file, &self.path, options)?)
    }
}

/// Returns true if any host has locked the image for writing.
pub(super) fn has_writer(path: &Path) -> bool {
    File::open(path).and_then(|file| file_lock::is_locked(&file, WRITES)).unwrap_or(false)
}

/// Fails if `source` is the writable raw file of `disk`, and its filesystem has no locks. Takes no lock, so the disk may be
/// in use.
pub(crate) fn require_lockable(disk: &Disk, source: &Path) -> Result<(), DiskError> {
    let needs_lock =
        !disk.readonly && matches!(disk.format, None | Some(ImageFormat::Raw)) && source.is_file();
    let lacks_locks =
        |file: File| file_lock::is_locked(&file, WRITES).is_err_and(|error| is_unsupported(&error));
    if needs_lock && File::open(source).is_ok_and(lacks_locks) {
        return Err(DiskError::NoLocks(disk.id));
    }
    Ok(())
}

/// Takes the locks before it looks for conflicting ones, so that two hosts can never both succeed.
fn try_lock(file: &File, read_only: bool) -> io::Result<bool> {
    let own: &[i64] = if read_only { &[READS, DENIES_WRITES] } else { &[READS, WRITES, DENIES_WRITES] };
    let conflicting: &[i64] = if read_only { &[WRITES] } else { &[WRITES, DENIES_WRITES] };
    for byte in own {
        if !file_lock::lock_shared(file, *byte)? {
            return Ok(false);
        }
    }
    for byte in conflicting {
        if file_lock::is_locked(file, *byte)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// ENOLCK does not count: NFS returns it while its lock service is unreachable, and another host may hold the lock.
fn is_unsupported(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::NOSYS | Errno::OPNOTSUPP))
}
