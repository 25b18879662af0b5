//! Deletes old backups.
//!
//! Only directories that [`name`] has named are deleted. The backups that an upgrade, a restore or a recovery takes for itself
//! have other names, so they stay.

use super::backup::Manifest;
use jiff::Timestamp;
use std::{
    fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};
use stead_os::{PathContext, PathError};

const PREFIX: &str = "rotated-";

/// Returns the name of a backup that may be deleted later. Names sort by time.
pub fn name(now: Timestamp) -> String {
    format!("{PREFIX}{}", now.strftime("%Y-%m-%dT%H-%M-%S%.3fZ"))
}

/// Returns the backups beside `newest` that are not among the last `keep`. `newest` always counts as the last, even if the
/// clock has been set back.
pub fn surplus(newest: &Path, keep: NonZeroUsize) -> Result<Vec<PathBuf>, PathError> {
    let parent = newest.parent().unwrap_or(newest);
    let mut older = Vec::new();
    for entry in fs::read_dir(parent).at("read", parent)? {
        let entry = entry.at("read", parent)?;
        let is_own =
            entry.file_name().to_str().is_some_and(|name| name.starts_with(PREFIX) && name.ends_with('Z'));
        let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if is_own && is_directory && entry.path() != newest && Manifest::read(&entry.path()).is_ok() {
            older.push(entry.path());
        }
    }
    older.sort();
    older.truncate(older.len().saturating_sub(keep.get() - 1));
    Ok(older)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_rotated_backups_are_surplus() {
        let dir = tempfile::tempdir().unwrap();
        let backup = |name: &str| {
            let path = dir.path().join(name);
            fs::create_dir(&path).unwrap();
            let manifest = r#"{"at": "2026-01-01T00:00:00Z", "engine": "Incus", "members": {}}"#;
            fs::write(path.join("manifest.json"), manifest).unwrap();
            path
        };
        let [first, second, third] = [1, 2, 3].map(|s| backup(&name(Timestamp::from_second(s).unwrap())));
        backup("1970-01-01T00-00-00Z");
        fs::create_dir(dir.path().join(name(Timestamp::UNIX_EPOCH))).unwrap();
        let keep = |n| NonZeroUsize::new(n).unwrap();
        assert_eq!(surplus(&third, keep(2)).unwrap(), std::slice::from_ref(&first));
        assert_eq!(surplus(&first, keep(1)).unwrap(), [second, third.clone()]);
        assert!(surplus(&third, keep(3)).unwrap().is_empty());
    }
}
