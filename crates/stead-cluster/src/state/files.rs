//! Wraps `stead-files` for cluster state, with errors that name the file.

use crate::ClusterError;
use std::{fs, io, path::Path, time::Duration};
use stead_files::{Durability, Lock};
use stead_model::{
    format,
    format::{NewerFormat, Stored},
};
use stead_os::mountinfo;

/// Creates a directory and its parents with mode 0700.
pub fn private_dir(path: &Path) -> Result<(), ClusterError> {
    stead_files::private_dir(path).map_err(ClusterError::file("create directory", path))
}

/// Writes a file atomically and durably with mode 0600, unless it already has this content. Returns whether it was
/// written. On failure the file keeps its old content.
pub fn write(path: &Path, content: &[u8]) -> Result<bool, ClusterError> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(false);
    }
    stead_files::write(path, content, Durability::Durable).map_err(ClusterError::file("write", path))?;
    Ok(true)
}

/// Writes a value as JSON, like [`write`].
pub fn write_json<T: Stored>(path: &Path, value: &T) -> Result<bool, ClusterError> {
    let text = format::encode(value).map_err(io::Error::from).and_then(|json| stead_files::to_json(&json));
    write(path, &text.map_err(ClusterError::file("write", path))?)
}

/// Reads a JSON state file. Returns `None` if it does not exist.
///
/// # Errors
/// Fails if the file is unreadable, damaged, or written by a newer Stead.
pub fn read_json<T: Stored>(path: &Path) -> Result<Option<T>, ClusterError> {
    stead_files::read_json(path).map_err(|e| match e.kind() {
        io::ErrorKind::InvalidData if NewerFormat::find(&e).is_none() => {
            ClusterError::Damaged { path: path.to_owned(), reason: e.to_string() }
        }
        _ => ClusterError::file("read", path)(e),
    })
}

/// Fails if anything is mounted under `dir`, because Stead does not own the mounted files.
pub fn check_unmounted(dir: &Path) -> Result<(), ClusterError> {
    let Ok(real) = dir.canonicalize() else { return Ok(()) };
    let mounts = mountinfo::read().map_err(|e| ClusterError::Refused(stead_os::chain(&e)))?;
    match mounts.iter().find(|mount| mount.at.starts_with(&real)) {
        Some(mount) => Err(ClusterError::Refused(format!(
            "cannot remove {1}: {0} is mounted inside it; run `umount {0}` first",
            mount.at.display(),
            dir.display()
        ))),
        None => Ok(()),
    }
}

/// Deletes a directory recursively. Deletes nothing if anything is mounted under it.
pub fn remove_tree(dir: &Path) -> Result<(), ClusterError> {
    check_unmounted(dir)?;
    fs::remove_dir_all(dir).map_err(ClusterError::file("remove", dir))
}

/// If a command is killed while spawning a process, the child holds the command's lock until it calls exec. That
/// normally takes a millisecond, but can take this long on an overloaded host.
const INHERITED_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Takes an exclusive lock on a file, creating it if necessary. Returns `None` if another process holds the lock.
pub fn try_lock(path: &Path) -> Result<Option<Lock>, ClusterError> {
    Lock::take(path, INHERITED_LOCK_TIMEOUT).map_err(ClusterError::file("lock", path))
}

/// Waits for an exclusive lock on a file, creating it if necessary.
pub fn wait_lock(path: &Path) -> Result<Lock, ClusterError> {
    Lock::wait(path).map_err(ClusterError::file("lock", path))
}

/// Returns the last `lines` lines within a file's last 64 KiB, or an empty string if the file does not exist.
pub fn tail(path: &Path, lines: usize) -> String {
    const READ_BYTES: u64 = 64 << 10;
    let text = stead_files::tail(path, READ_BYTES);
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_model::format::Plain;

    #[test]
    fn writes_only_when_content_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.json");
        assert!(write_json(&path, &Plain([1, 2])).unwrap());
        assert!(!write_json(&path, &Plain([1, 2])).unwrap());
        assert_eq!(read_json::<Plain<Vec<u8>>>(&path).unwrap(), Some(Plain(vec![1, 2])));
        fs::write(&path, "{").unwrap();
        assert!(matches!(read_json::<Plain<Vec<u8>>>(&path), Err(ClusterError::Damaged { .. })));
        assert_eq!(read_json::<Plain<u8>>(&dir.path().join("no")).unwrap(), None);
    }

    #[test]
    fn tail_returns_the_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, (0..10_000).map(|i| format!("line {i}\n")).collect::<String>()).unwrap();
        assert_eq!(tail(&path, 2), "line 9998\nline 9999");
        assert_eq!(tail(&dir.path().join("no"), 2), "");
    }
}
