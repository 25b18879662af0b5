//! Deletes old backups.
//!
//! Only directories that [`name`] has named are deleted. The backups that an upgrade, a restore or a recovery takes for itself
//! have other names, so they stay.

use super::backup::{BackupError, Manifest};
use jiff::{Timestamp, civil::DateTime};
use std::{
    fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};
use stead_os::PathContext;

const NAME: &str = "rotated-%Y-%m-%dT%H-%M-%S%.3fZ";

/// Returns the name of a backup that may be deleted later.
pub fn name(now: Timestamp) -> String {
    now.strftime(NAME).to_string()
}

fn time_of(path: &Path) -> Option<DateTime> {
    DateTime::strptime(NAME, path.file_name()?.to_str()?).ok()
}

/// Returns the backups beside `newest` that are older than the last `keep`. A backup that lacks one of `newest`'s members
/// does not count as one of those. Neither does one with a later date, which a wrong clock has named.
pub fn surplus(newest: &Path, keep: NonZeroUsize) -> Result<Vec<PathBuf>, BackupError> {
    let members = Manifest::read(newest)?.members;
    let parent = newest.parent().unwrap_or(newest);
    let mut backups = Vec::new();
    for entry in fs::read_dir(parent).at("read", parent)? {
        let entry = entry.at("read", parent)?;
        let path = entry.path();
        if let Some(time) = time_of(&path).filter(|time| Some(*time) <= time_of(newest))
            && entry.file_type().is_ok_and(|kind| kind.is_dir())
            && let Ok(manifest) = Manifest::read(&path)
        {
            let is_complete = members.keys().all(|member| manifest.members.contains_key(member));
            backups.push((time, path, is_complete));
        }
    }
    backups.sort();
    let mut complete = (0..backups.len()).rev().filter(|at| backups[*at].2);
    backups.truncate(complete.nth(keep.get() - 1).unwrap_or(0));
    Ok(backups.into_iter().map(|(_, path, _)| path).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_rotated_backups_are_surplus() {
        let dir = tempfile::tempdir().unwrap();
        let backup = |name: &str, members: &str| {
            let path = dir.path().join(name);
            fs::create_dir(&path).unwrap();
            let manifest =
                format!(r#"{{"at": "2026-01-01T00:00:00Z", "engine": "Incus", "members": {{{members}}}}}"#);
            fs::write(path.join("manifest.json"), manifest).unwrap();
            path
        };
        let at = |second| name(Timestamp::from_second(second).unwrap());
        let all = r#""a": {"file": "a.tar.gz", "bytes": 1}"#;
        let [first, second, newest, _future] = [1, 2, 4, 99].map(|second| backup(&at(second), all));
        let incomplete = backup(&at(3), "");
        backup("1970-01-01T00-00-00Z", all);
        backup("rotated-1970-keep-before-move-to-AZ", all);
        fs::create_dir(dir.path().join(at(0))).unwrap();
        let surplus = |keep| surplus(&newest, NonZeroUsize::new(keep).unwrap()).unwrap();
        assert_eq!(surplus(2), std::slice::from_ref(&first));
        assert_eq!(surplus(1), [first, second, incomplete]);
        assert!(surplus(3).is_empty() && surplus(4).is_empty());
    }
}
