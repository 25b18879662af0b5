//! Prepares mmdebstrap's unshare mode, in which an ordinary user installs packages as root of a user namespace.
//!
//! The namespace runs as the user's subordinate IDs, which usually cannot enter the user's home directory. The
//! bootstrap therefore happens in a shared temporary directory and not in the store.

use crate::{
    error::{ImageError, IoContext, Result, RootlessProblem},
    tools,
    tools::{MMDEBSTRAP, Tool},
};
use rustix::{
    fs::{FlockOperation, flock},
    process::geteuid,
};
use std::{
    env, fs,
    fs::File,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_os::command::find;

/// The number of IDs that a Debian system uses, up to `nobody`.
const IDS_NEEDED: u64 = 65_535;
/// The first subordinate ID that `useradd` assigns.
const FIRST_ID: u64 = 100_000;
const ID_FILES: [&str; 2] = ["/etc/subuid", "/etc/subgid"];
/// Unlike /tmp, this directory is rarely held in memory.
const DEFAULT_PARENT: &str = "/var/tmp";
const PREFIX: &str = "stead-bootstrap-";
/// The age after which a work directory is certain to have been locked by its owner.
const SETTLED: Duration = Duration::from_secs(10);

/// Returns whether this process must use the unshare mode.
pub fn is_needed() -> bool {
    !geteuid().is_root()
}

/// Checks that this user can run mmdebstrap in a user namespace.
pub fn check() -> Result<()> {
    MMDEBSTRAP.program().command()?;
    if let Some(tool) = ["newuidmap", "newgidmap"].into_iter().find(|tool| find(tool).is_none()) {
        return Err(ImageError::ToolMissing { tool: tool.into(), package: "uidmap".into() });
    }
    // `id` also knows the users of a directory service, which a static binary cannot query.
    let id = Tool { name: "id", package: "coreutils" }.program().arg("-un").accept(1);
    let user = tools::output(&id)?.text().trim().to_owned();
    check_ranges(&user, &ID_FILES.map(|file| fs::read_to_string(file).unwrap_or_default()))
        .map_err(ImageError::Rootless)?;
    match tools::output(&MMDEBSTRAP.program().args(["--unshare-helper", "true"])) {
        Err(ImageError::ToolFailed { stderr, .. }) => {
            let detail = stderr.lines().next().unwrap_or_default().trim_start_matches("E: ").to_owned();
            let restricted = stead_os::user_namespace::restriction().map(RootlessProblem::Restricted);
            Err(ImageError::Rootless(restricted.unwrap_or(RootlessProblem::Namespace { detail })))
        }
        other => other.map(drop),
    }
}

/// Checks the contents of [`ID_FILES`]. mmdebstrap uses only the first range that has the user's name.
fn check_ranges(user: &str, files: &[String; 2]) -> Result<(), RootlessProblem> {
    fn ranges(text: &str) -> impl Iterator<Item = (&str, u64, u64)> {
        text.lines().filter_map(|line| {
            let mut fields = line.trim().split(':');
            Some((fields.next()?, fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
        })
    }
    for (file, text) in ID_FILES.into_iter().zip(files) {
        match ranges(text).find(|(name, ..)| *name == user) {
            Some((.., count)) if count >= IDS_NEEDED => {}
            Some((.., count)) => return Err(RootlessProblem::SmallRange { user: user.into(), file, count }),
            None => {
                let ends =
                    files.iter().flat_map(|text| ranges(text)).map(|(_, first, n)| first.saturating_add(n));
                let free = ends.fold(FIRST_ID, u64::max);
                return Err(RootlessProblem::NoRange { user: user.into(), file, free });
            }
        }
    }
    Ok(())
}

/// A directory that the subordinate IDs can reach. It is removed on drop, or by a later build if this process dies.
#[derive(Debug)]
pub struct WorkDir {
    path: PathBuf,
    _lock: File,
}

impl WorkDir {
    /// Creates the directory in TMPDIR if other users can enter that, and in /var/tmp otherwise.
    pub fn create() -> Result<Self> {
        let is_open = |dir: &Path| fs::metadata(dir).is_ok_and(|m| m.is_dir() && m.mode() & 0o001 != 0);
        let parent = env::var_os("TMPDIR")
            .and_then(|dir| fs::canonicalize(dir).ok())
            .filter(|dir| dir.ancestors().all(is_open))
            .unwrap_or_else(|| DEFAULT_PARENT.into());
        remove_abandoned(&parent);
        let created = tempfile::Builder::new().prefix(PREFIX).tempdir_in(&parent);
        let path = created.at("create a directory in", &parent)?.keep();
        let lock = File::open(&path).at("open", &path)?;
        flock(&lock, FlockOperation::LockExclusive).at("lock", &path)?;
        let dir = Self { path, _lock: lock };
        fs::set_permissions(&dir.path, fs::Permissions::from_mode(0o755))
            .at("change the mode of", &dir.path)?;
        Ok(dir)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

/// Removes this user's work directories that no build holds.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let is_old =
            |m: &fs::Metadata| m.modified().is_ok_and(|at| at.elapsed().is_ok_and(|age| age > SETTLED));
        if entry.file_name().to_string_lossy().starts_with(PREFIX)
            && entry.metadata().is_ok_and(|m| m.is_dir() && m.uid() == geteuid().as_raw() && is_old(&m))
            && let Ok(lock) = File::open(entry.path())
            && flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok()
        {
            remove(&entry.path());
        }
    }
}

/// Removes a work directory. Errors are ignored, because the next build tries again.
fn remove(dir: &Path) {
    if fs::remove_dir_all(dir).is_err() {
        // Only the namespace can delete the files of an interrupted bootstrap.
        let empty = MMDEBSTRAP.program().args(["--unshare-helper", "find"]).arg(dir);
        let _ = tools::output(&empty.args(["-xdev", "-mindepth", "2", "-delete"]));
        let _ = fs::remove_dir_all(dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_range_gets_a_free_one() {
        let check = |uids: &str, gids: &str| check_ranges("me", &[uids.into(), gids.into()]);
        let (mine, other) = ("me:100000:65536\n", "# comment\nroot:1000000:1000000\n");
        assert_eq!(check(mine, &format!("{other}{mine}")), Ok(()));
        let no_range = |file, free| Err(RootlessProblem::NoRange { user: "me".into(), file, free });
        assert_eq!(check("", ""), no_range("/etc/subuid", 100_000));
        assert_eq!(check(mine, other), no_range("/etc/subgid", 2_000_000));
        assert!(matches!(check("me:5000:10", mine), Err(RootlessProblem::SmallRange { count: 10, .. })));
    }
}
