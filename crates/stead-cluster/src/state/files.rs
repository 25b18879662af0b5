//! State file operations from `stead-files`, returning [`ClusterError`].

use crate::ClusterError;
use std::{path::Path, time::Duration};
pub use stead_files::state::tail_lines as tail;
use stead_files::{Lock, state};
use stead_model::format::Stored;

pub fn private_dir(path: &Path) -> Result<(), ClusterError> {
    Ok(state::private_dir(path)?)
}

pub fn write(path: &Path, content: &[u8]) -> Result<bool, ClusterError> {
    Ok(state::write(path, content)?)
}

pub fn write_json<T: Stored>(path: &Path, value: &T) -> Result<bool, ClusterError> {
    Ok(state::write_json(path, value)?)
}

pub fn read_json<T: Stored>(path: &Path) -> Result<Option<T>, ClusterError> {
    Ok(state::read_json(path)?)
}

pub fn check_unmounted(dir: &Path) -> Result<(), ClusterError> {
    Ok(state::check_unmounted(dir)?)
}

pub fn remove_tree(dir: &Path) -> Result<(), ClusterError> {
    Ok(state::remove_tree(dir)?)
}

/// How long to wait for a lock that a child process has inherited. If a command is killed while spawning a process, the
/// child holds the command's lock until it calls exec. That normally takes a millisecond, but on an overloaded host it
/// can take as long as this timeout.
const INHERITED_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Takes an exclusive lock on a file, creating it if necessary. Returns `None` if another process holds the lock.
pub fn try_lock(path: &Path) -> Result<Option<Lock>, ClusterError> {
    Lock::take(path, INHERITED_LOCK_TIMEOUT).map_err(ClusterError::file("lock", path))
}

/// Waits for an exclusive lock on a file, creating it if necessary.
pub fn wait_lock(path: &Path) -> Result<Lock, ClusterError> {
    Lock::wait(path).map_err(ClusterError::file("lock", path))
}
