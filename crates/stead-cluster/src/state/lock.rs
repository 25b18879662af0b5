//! The lock that serialises commands on one cluster.

use crate::{ClusterError, Layout, state::formats};
use std::{
    fs::{self, File, TryLockError},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::Path,
    time::Duration,
};
use stead_files::{Lock, state};

/// How long to wait for a lock that a child process has inherited. If a command is killed while spawning a process, the
/// child holds the command's lock until it calls exec. That normally takes a millisecond, but on an overloaded host it
/// can take as long as this timeout.
pub(crate) const INHERITED_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Takes an exclusive lock on a file, creating it if necessary. Returns `None` if another process holds the lock.
pub(crate) fn try_lock(path: &Path) -> Result<Option<Lock>, ClusterError> {
    Lock::take(path, INHERITED_LOCK_TIMEOUT).map_err(ClusterError::file("lock", path))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockMode {
    Exclusive,
    /// For reboots, which write no state and may run at the same time.
    Shared,
}

/// A cluster's lock. Dropping it removes the lock file if the cluster does not exist.
#[derive(Debug)]
pub(crate) struct ClusterLock {
    layout: Layout,
    mode: LockMode,
    _file: File,
}

impl ClusterLock {
    /// Takes the lock if it is free, and deletes any trash left by an interrupted command.
    ///
    /// # Errors
    /// Fails if a newer Stead wrote the cluster's state.
    pub(crate) fn try_take(layout: &Layout, mode: LockMode) -> Result<Option<Self>, ClusterError> {
        state::private_dir(layout.parent())?;
        let path = layout.lock();
        let file = File::options().create(true).append(true).mode(0o600).open(&path);
        let file = file.map_err(ClusterError::file("lock", &path))?;
        match if mode == LockMode::Shared { file.try_lock_shared() } else { file.try_lock() } {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(e)) => return Err(ClusterError::file("lock", &path)(e)),
        }
        if file.metadata().is_ok_and(|metadata| metadata.nlink() == 0) {
            // The previous holder removed the file after it was opened here.
            return Ok(None);
        }
        let lock = Self { layout: layout.clone(), mode, _file: file };
        formats::check_cluster(layout)?;
        if mode == LockMode::Exclusive && layout.trash().exists() {
            state::remove_tree(&layout.trash())?;
        }
        Ok(Some(lock))
    }
}

impl Drop for ClusterLock {
    fn drop(&mut self) {
        if self.mode == LockMode::Exclusive && !self.layout.dir().exists() {
            let _ = fs::remove_file(self.layout.lock());
        }
    }
}
