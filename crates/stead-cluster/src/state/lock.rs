//! The lock that serialises commands on one cluster.

use crate::{ClusterError, Layout, state::formats};
use std::{path::Path, time::Duration};
use stead_files::{Lock, state};

/// How long to wait for a lock that a child process has inherited. If a command is killed while spawning a process, the
/// child holds the command's lock until it calls exec. That normally takes a millisecond, but on an overloaded host it
/// can take as long as this timeout.
const INHERITED_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Takes an exclusive lock on a file, creating it if necessary. Returns `None` if another process holds the lock.
pub(crate) fn try_lock(path: &Path) -> Result<Option<Lock>, ClusterError> {
    Lock::take(path, INHERITED_LOCK_TIMEOUT).map_err(ClusterError::file("lock", path))
}

impl Layout {
    /// Takes the cluster's lock and deletes any trash left by an interrupted `down`.
    ///
    /// # Errors
    /// Fails with [`ClusterError::Busy`] if another command holds the lock. Also fails if a newer Stead wrote the
    /// cluster's state.
    pub fn take_lock(&self) -> Result<Lock, ClusterError> {
        state::private_dir(self.parent())?;
        let lock = try_lock(&self.lock())?.ok_or_else(|| ClusterError::Busy(self.cluster().clone()))?;
        formats::check_cluster(self)?;
        let trash = self.trash();
        if trash.exists() {
            state::remove_tree(&trash)?;
        }
        Ok(lock)
    }
}
