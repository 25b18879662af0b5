//! The files in a machine's directory through which its backend and other commands signal each other.

use std::path::{Path, PathBuf};

/// Returns the path of the lock that is held while a machine is being suspended. If the machine is paused but the lock
/// is free, the suspend was interrupted, and the supervisor completes it or rolls it back.
pub fn suspend_lock(dir: &Path) -> PathBuf {
    dir.join("suspending.lock")
}

/// Returns the path of the marker file that exists while a machine is paused because the host's disk is full.
pub fn disk_full_marker(dir: &Path) -> PathBuf {
    dir.join("no-room")
}
