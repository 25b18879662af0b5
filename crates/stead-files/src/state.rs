//! Durable state files and directories of clusters and machines, with errors that name the file.

use crate::Durability;
use std::{
    fs, io,
    path::{Path, PathBuf},
};
use stead_core::{
    Failure, FailureKind,
    format::{self, NewerFormat, Stored},
};
use stead_os::{PathError, mountinfo};

/// An error from accessing a state file or directory.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("state file {path} is damaged: {reason}")]
    Damaged { path: PathBuf, reason: String },
    #[error("cannot remove {dir}: {mount} is mounted inside it; run `umount {mount}` first")]
    Mounted { dir: PathBuf, mount: PathBuf },
    #[error(transparent)]
    MountTable(PathError),
}

impl StateError {
    /// Returns a closure for `map_err` that wraps an I/O error.
    pub fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }
}

impl Failure for StateError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Mounted { .. } => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        matches!(self, Self::Damaged { .. })
            .then(|| "repair the file or restore it from a backup; nothing was changed".into())
    }
}

/// Creates a directory and its parents with mode 0700.
pub fn private_dir(path: &Path) -> Result<(), StateError> {
    crate::private_dir(path).map_err(StateError::io("create directory", path))
}

/// Writes a file atomically and durably with mode 0600, unless it already has this content. Returns whether it was
/// written. On failure the file keeps its old content.
pub fn write(path: &Path, content: &[u8]) -> Result<bool, StateError> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(false);
    }
    crate::write(path, content, Durability::Durable).map_err(StateError::io("write", path))?;
    Ok(true)
}

/// Writes a value as JSON, like [`write`].
pub fn write_json<T: Stored>(path: &Path, value: &T) -> Result<bool, StateError> {
    let text = format::encode(value).map_err(io::Error::from).and_then(|json| crate::to_json(&json));
    write(path, &text.map_err(StateError::io("write", path))?)
}

/// Reads a JSON state file. Returns `None` if it does not exist.
///
/// # Errors
/// Fails if the file is unreadable, damaged, or written by a newer Stead.
pub fn read_json<T: Stored>(path: &Path) -> Result<Option<T>, StateError> {
    crate::read_json(path).map_err(|e| match e.kind() {
        io::ErrorKind::InvalidData if NewerFormat::find(&e).is_none() => {
            StateError::Damaged { path: path.to_owned(), reason: e.to_string() }
        }
        _ => StateError::io("read", path)(e),
    })
}

/// Fails if a newer Stead wrote this file. Other errors are left to the code that reads the file.
pub fn refuse_newer<T: Stored>(path: &Path) -> Result<(), StateError> {
    match read_json::<T>(path) {
        Err(error) if NewerFormat::find(&error).is_some() => Err(error),
        _ => Ok(()),
    }
}

/// Fails if anything is mounted under `dir`, because Stead does not own the mounted files.
pub fn check_unmounted(dir: &Path) -> Result<(), StateError> {
    let Ok(real) = dir.canonicalize() else { return Ok(()) };
    let mounts = mountinfo::read().map_err(StateError::MountTable)?;
    match mounts.iter().find(|mount| mount.at.starts_with(&real)) {
        Some(mount) => Err(StateError::Mounted { dir: dir.to_owned(), mount: mount.at.clone() }),
        None => Ok(()),
    }
}

/// Deletes a directory recursively. Deletes nothing if anything is mounted under it.
pub fn remove_tree(dir: &Path) -> Result<(), StateError> {
    check_unmounted(dir)?;
    fs::remove_dir_all(dir).map_err(StateError::io("remove", dir))
}

/// Returns the last `lines` lines within a file's last 64 KiB, or an empty string if the file does not exist.
pub fn tail_lines(path: &Path, lines: usize) -> String {
    const READ_BYTES: u64 = 64 << 10;
    let text = crate::tail(path, READ_BYTES);
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::format::Plain;

    #[test]
    fn writes_only_when_content_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.json");
        assert!(write_json(&path, &Plain([1, 2])).unwrap());
        assert!(!write_json(&path, &Plain([1, 2])).unwrap());
        assert_eq!(read_json::<Plain<Vec<u8>>>(&path).unwrap(), Some(Plain(vec![1, 2])));
        fs::write(&path, "{").unwrap();
        assert!(matches!(read_json::<Plain<Vec<u8>>>(&path), Err(StateError::Damaged { .. })));
        assert_eq!(read_json::<Plain<u8>>(&dir.path().join("no")).unwrap(), None);
    }

    #[test]
    fn tail_returns_the_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, (0..10_000).map(|i| format!("line {i}\n")).collect::<String>()).unwrap();
        assert_eq!(tail_lines(&path, 2), "line 9998\nline 9999");
        assert_eq!(tail_lines(&dir.path().join("no"), 2), "");
    }
}
