//! Per-instance lock files, which ensure that only one script at a time changes a VM.
//!
//! Monitoring also checks these locks, so that it does not report an instance's transient state while a script is
//! running.

use crate::ids::InstanceName;
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    fs::File,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};
use stead_os::{PathContext, PathError, poll::Poller};

/// The lock directory, relative to `/run/stead-one`.
const LOCKS: &str = "locks";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("instance {0} is locked by another driver script on this host")]
    Timeout(InstanceName),
    #[error(transparent)]
    File(#[from] PathError),
}

/// Locks an instance until the returned file is closed. Without a `timeout`, waits indefinitely.
///
/// # Errors
/// Fails if the timeout expires or the lock file cannot be created.
pub(crate) fn lock(run: &Path, name: &InstanceName, timeout: Option<Duration>) -> Result<File, LockError> {
    let (file, path) = open(run, name)?;
    match timeout {
        None => flock(&file, FlockOperation::LockExclusive).at("lock", &path)?,
        Some(timeout) => {
            let poller = Poller::new(timeout, POLL_INTERVAL);
            while let Err(error) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
                if error != Errno::WOULDBLOCK {
                    return Err(PathError::new("lock", &path)(error).into());
                }
                if !poller.wait_blocking() {
                    return Err(LockError::Timeout(name.clone()));
                }
            }
        }
    }
    // Update the mtime so that monitoring notices the lock even if it is released between two polls.
    file.set_modified(SystemTime::now()).at("write", path)?;
    Ok(file)
}

fn open(run: &Path, name: &InstanceName) -> Result<(File, PathBuf), PathError> {
    let directory = run.join(LOCKS);
    fs::create_dir_all(&directory).at("create", &directory)?;
    // Disks are mounted under this directory, so other users must not be able to list it.
    fs::set_permissions(run, fs::Permissions::from_mode(0o711)).at("set permissions on", run)?;
    let path = directory.join(name.as_str());
    let file = File::options().write(true).create(true).truncate(false).open(&path);
    Ok((file.at("open", &path)?, path))
}

/// A snapshot of all instance locks: whether each is held, and when it was last acquired.
#[derive(Debug)]
pub(crate) struct Locks(BTreeMap<String, (bool, Option<SystemTime>)>);

impl Locks {
    pub(crate) fn snapshot(run: &Path) -> Self {
        let files = fs::read_dir(run.join(LOCKS)).into_iter().flatten().flatten();
        let state = |entry: &fs::DirEntry| {
            let file = File::open(entry.path());
            let is_held = file.is_ok_and(|f| flock(&f, FlockOperation::NonBlockingLockShared).is_err());
            (is_held, entry.metadata().and_then(|m| m.modified()).ok())
        };
        Self(files.map(|e| (e.file_name().to_string_lossy().into_owned(), state(&e))).collect())
    }
    /// Returns the instances that have been locked at any time since this snapshot.
    pub(crate) fn locked_since(&self, run: &Path) -> BTreeSet<String> {
        let now = Self::snapshot(run).0.into_iter();
        let worked = now.filter(|(name, lock)| lock.0 || self.0.get(name) != Some(lock));
        worked.map(|(name, _)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_taken_and_released_between_snapshots_is_detected() {
        let run = tempfile::tempdir().unwrap();
        let name = |id: u32| format!("one-{id}").parse::<InstanceName>().unwrap();
        let lock = |id| lock(run.path(), &name(id), None).unwrap();
        drop(lock(1));
        let (released, _held) = (lock(2), lock(3));
        let before = Locks::snapshot(run.path());
        drop(released);
        drop(lock(4));
        let acquired = lock(5);
        let seen: Vec<String> = before.locked_since(run.path()).into_iter().collect();
        assert_eq!(seen, ["one-2", "one-3", "one-4", "one-5"]);
        drop(acquired);
        let quiet = Locks::snapshot(run.path());
        assert_eq!(quiet.locked_since(run.path()), ["one-3".to_owned()].into());
    }

    #[test]
    fn lock_times_out() {
        let run = tempfile::tempdir().unwrap();
        let name = "one-7".parse().unwrap();
        let held = lock(run.path(), &name, None).unwrap();
        let refused = lock(run.path(), &name, Some(Duration::from_millis(60))).unwrap_err();
        assert!(matches!(refused, LockError::Timeout(_)), "{refused}");
        drop(held);
        lock(run.path(), &name, Some(Duration::ZERO)).unwrap();
    }
}
