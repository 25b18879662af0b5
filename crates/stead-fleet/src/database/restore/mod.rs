//! Restores a cluster's database from a backup, without starting any instance a second time.
//!
//! A daemon starts every instance that its database lists as running on its member. With an unchanged backup, an
//! instance that has moved would therefore run twice, and a newer instance would run without a record. The backup is
//! adjusted to where the instances are now, before any daemon reads it.
//!
//! Only shell access is needed, so a restore also works while the database is damaged. Keys are not restored.

mod apply;
mod check;
mod members;
mod observe;
mod plan;
mod progress;
mod records;
mod successors;
mod trust;

pub use apply::{Report, plan, restore};
pub use check::Restorable;
pub use plan::{Action, Entry, Plan};

use super::{
    archive::read_database,
    backup::{BackupError, Defect, Manifest},
};
use crate::{
    daemon::DetectError,
    lock::LockError,
    shell::{Shell, ShellError, WRONG_HOST_HINT, quote},
};
use records::{Tables, text};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::{Failure, FailureKind};
use stead_os::PathError;
use stead_placement::snapshot::MemberName;

/// The server configuration key in which the changes to a backup record that they have been applied.
const MARKER_KEY: &str = "user.stead.restored";
const PROGRESS_EXTENSION: &str = "restore";

/// The environment in which a restore runs.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub shell: &'a dyn Shell,
    /// The `fleet` subdirectory of the state directory.
    pub directory: &'a Path,
    /// The fingerprint of the cluster certificate.
    pub cluster: &'a str,
    /// The fingerprint of the client certificate with which this command reaches the cluster, if it uses one.
    pub operator: Option<&'a str>,
    /// The directory to create for a backup of the current database.
    pub backup_dir: &'a Path,
    /// Time allowed for the cluster to become available again.
    pub timeout: Duration,
    /// Receives a description of each step.
    pub emit: &'a dyn Fn(&str),
}

impl Context<'_> {
    fn progress_file(&self) -> PathBuf {
        self.directory.join(format!("{}.{PROGRESS_EXTENSION}", self.cluster))
    }
}

/// Returns the records of unfinished restores in `directory`, by the fingerprints of their clusters.
pub fn unfinished(directory: &Path) -> BTreeMap<String, PathBuf> {
    let files = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let records = files.filter(|file| file.extension().is_some_and(|end| end == PROGRESS_EXTENSION));
    records.filter_map(|file| Some((file.file_stem()?.to_str()?.to_owned(), file))).collect()
}

/// A backup whose database has been read.
#[derive(Debug)]
pub struct Backup {
    dir: PathBuf,
    pub manifest: Manifest,
    /// The archive with the newest readable raft log.
    newest: PathBuf,
    tables: Tables,
}

impl Backup {
    pub async fn open(dir: &Path) -> Result<Self, RestoreError> {
        let manifest = Manifest::read(dir)?;
        let owned = dir.to_owned();
        let read = tokio::task::spawn_blocking(move || Self::read(owned, manifest)).await;
        read.unwrap_or(Err(Defect::NoDatabase)).map_err(|defect| match defect {
            Defect::NoDatabase => RestoreError::Unreadable(dir.to_owned()),
            source => BackupError::Unrestorable { dir: dir.to_owned(), source }.into(),
        })
    }

    /// Reads the newest database. If one member's copy is damaged, the next one serves. Does blocking I/O.
    fn read(dir: PathBuf, manifest: Manifest) -> Result<Self, Defect> {
        let mut archives = manifest.up_to_date().into_iter().map(|archive| dir.join(&archive.file));
        let readable = archives.find_map(|path| Some((Tables::read(&read_database(&path)?)?, path)));
        let (tables, newest) = readable.ok_or(Defect::NoDatabase)?;
        let missing = tables.missing();
        if !missing.is_empty() {
            return Err(Defect::Schema(missing.into_iter().collect()));
        }
        Ok(Self { dir, manifest, newest, tables })
    }

    /// Returns the members that the database lists, including those without an archive.
    fn members(&self) -> Vec<MemberName> {
        self.tables.rows("nodes").iter().map(|row| MemberName(text(row, "name"))).collect()
    }

    /// Returns the members' names by the fingerprints of their server certificates.
    pub fn certificates(&self) -> BTreeMap<String, String> {
        self.tables.server_certificates()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("the backup in {} has no readable database", .0.display())]
    Unreadable(PathBuf),
    #[error("cannot restore the database on {member}: {reason}")]
    Member { member: MemberName, reason: DetectError },
    #[error("cannot restore this backup: {}", .0.join("; "))]
    Blocked(Vec<String>),
    #[error("cannot {action} on {member}: {reason}")]
    Command { action: &'static str, member: MemberName, reason: ShellError },
    #[error("the databases were replaced, but {member} did not become available: {reason}")]
    Unavailable { member: MemberName, reason: String, previous: PathBuf },
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    File(#[from] PathError),
}

impl Failure for RestoreError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Unreadable(_) | Self::Member { reason: DetectError::NoShell, .. } => FailureKind::BadInput,
            Self::Member { reason, .. } if reason.is_wrong_host() => FailureKind::BadInput,
            Self::Backup(source) => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Member { reason, .. } if reason.is_wrong_host() => Some(WRONG_HOST_HINT.into()),
            Self::Member { member, .. } => Some(format!(
                "the host of every member must be reachable; if {member} is lost, remove it with `stead fleet remove` first"
            )),
            Self::Blocked(_) => {
                Some("the database was not changed; fix these problems, or use a newer backup".into())
            }
            Self::Command { .. } => Some(
                "fix the cause and rerun the command; until then, a daemon that it has stopped cannot start"
                    .into(),
            ),
            Self::Unavailable { member, previous, .. } => Some(format!(
                "check the daemon's log on {member} and rerun the command, or return to the previous database with \
                 `stead fleet restore-database {}`",
                quote(&previous.to_string_lossy())
            )),
            Self::Backup(source) => source.hint(),
            Self::Lock(source) => source.hint(),
            Self::Unreadable(_) | Self::File(_) => None,
        }
    }
}
