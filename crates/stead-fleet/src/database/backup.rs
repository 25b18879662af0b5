//! Backs up a cluster's database and its members' keys to this host.
//!
//! ```text
//! DIR/manifest.json     the list of files, and the last raft entry in each member's database
//!    MEMBER.tar.gz     `database`, `cluster.*` and `server.*` from the engine's state directory; missing if the member
//!                      could not be archived
//!    global.sql        an SQL dump; missing if the cluster had no quorum
//! ```
//! A backup contains the cluster's private keys, so only its owner can read it. It is written under a temporary name
//! and renamed after every archive has been verified.
//!
//! Instances and volumes are not backed up.

use crate::{
    daemon,
    daemon::{Daemon, DetectError},
    database::{Position, archive, archive::ArchiveError, partial::PartialDir},
    shell::{Shell, ShellError, WRONG_HOST_HINT},
};
use futures_util::future::join_all;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs,
    fs::{File, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::{
    Failure, FailureKind,
    format::{Format, Stored},
};
use stead_files::Durability;
use stead_incus::Client;
use stead_os::{PathContext, PathError};
use stead_placement::snapshot::MemberName;

/// Archives a member's database and keys. The first argument is the engine's state directory.
const ARCHIVE_SCRIPT: &str = r#"cd "$1" && set -- database && for file in cluster.* server.*; do
[ -f "$file" ] && set -- "$@" "$file"; done; exec tar -cz "$@""#;

/// Maximum number of attempts to archive a member whose daemon keeps writing to its database.
const MAX_ATTEMPTS: u32 = 5;
/// Time allowed for archiving an optional member. Without a limit, one member's stalled disk would block the backup.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(600);
/// The most raft entries by which a database may trail the newest one and still replace it. The members are archived at
/// slightly different times, whereas a member that was down or has lost its role is far behind.
const MAX_TRAILING_ENTRIES: u64 = 32;

/// Time allowed for a member's daemon to answer a simple request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const MANIFEST_FILE: &str = "manifest.json";
/// File name of the SQL dump.
const DUMP_FILE: &str = "global.sql";

/// Describes the contents of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// Time at which the backup was created.
    pub at: Timestamp,
    /// `Incus` or `LXD`.
    pub engine: String,
    pub members: BTreeMap<MemberName, MemberArchive>,
}

impl Stored for Manifest {
    const FORMAT: Format = Format::new("backup manifest");
}

impl Manifest {
    /// Reads the manifest of the backup in `dir`.
    pub fn read(dir: &Path) -> Result<Self, BackupError> {
        let file = dir.join(MANIFEST_FILE);
        stead_files::read_json(&file)
            .at("read", &file)?
            .ok_or_else(|| BackupError::NotABackup(dir.to_owned()))
    }

    /// Returns the member with the newest database, and that database's last entry.
    pub fn newest(&self) -> Option<(&MemberName, Position)> {
        let positions = self.members.iter().filter_map(|(member, archive)| Some((member, archive.position?)));
        positions.max_by_key(|(_, position)| *position)
    }

    /// Returns the archives that a restore may take the database from, newest first.
    pub(super) fn up_to_date(&self) -> Vec<&MemberArchive> {
        let Some((_, newest)) = self.newest() else { return Vec::new() };
        let is_close = |position: Position| {
            position.term == newest.term && newest.entry - position.entry <= MAX_TRAILING_ENTRIES
        };
        let mut archives: Vec<_> =
            self.members.values().filter(|archive| archive.position.is_some_and(is_close)).collect();
        archives.sort_by_key(|archive| Reverse(archive.position));
        archives
    }
}

/// The archive of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberArchive {
    /// File name within the backup directory.
    pub file: String,
    pub bytes: u64,
    /// The last raft entry, or `None` if the member does not hold the database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
}

/// A failed backup. Its files have been removed, unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{} already exists", .0.display())]
    Exists(PathBuf),
    #[error("{} is not a backup: it has no {MANIFEST_FILE}", .0.display())]
    NotABackup(PathBuf),
    #[error("cannot back up {member}: {reason}")]
    Daemon { member: MemberName, reason: DetectError },
    #[error("cannot back up {member}: {reason}")]
    Command { member: MemberName, reason: ShellError },
    #[error("cannot back up {member}: the database dump failed: {stderr}")]
    Dump { member: MemberName, stderr: String },
    #[error("cannot dump the database: no member runs queries")]
    NoDaemon,
    #[error("not enough disk space in {}: the backup needs up to {needed_mib} MiB, but only {free_mib} MiB are free", dir.display())]
    NoSpace {
        /// Total size of all members' databases.
        needed_mib: u64,
        free_mib: u64,
        dir: PathBuf,
    },
    /// A member's archive was still invalid after the last attempt.
    #[error("the backup archive of {member} is incomplete")]
    Incomplete {
        member: MemberName,
        #[source]
        source: ArchiveError,
    },
    /// The directory is kept, because its keys and its SQL dump may still be of use.
    #[error("the backup in {} cannot be restored", dir.display())]
    Unrestorable {
        dir: PathBuf,
        #[source]
        source: Defect,
    },
    #[error(transparent)]
    File(#[from] PathError),
}

/// The reason why `stead fleet restore-database` could not restore a backup.
#[derive(Debug, thiserror::Error)]
pub enum Defect {
    #[error("the archive of {member} is damaged")]
    Archive {
        member: MemberName,
        #[source]
        source: ArchiveError,
    },
    #[error("it has no readable database")]
    NoDatabase,
    #[error("it has no archive of a member whose copy of the database is up to date")]
    Outdated,
    /// Each entry is `TABLE` or `TABLE.COLUMN`.
    #[error("its database has an unsupported schema, without {}", .0.join(", "))]
    Schema(Vec<String>),
    #[error("its database trusts no member's certificate")]
    NoTrust,
    #[error("{}", .0.join("; "))]
    Blocked(Vec<String>),
}

impl BackupError {
    pub fn is_wrong_host(&self) -> bool {
        match self {
            Self::Daemon { reason, .. } => reason.is_wrong_host(),
            Self::Command { reason, .. } => reason.is_wrong_host(),
            _ => false,
        }
    }
}

impl Failure for BackupError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Exists(_) | Self::NotABackup(_) => FailureKind::BadInput,
            _ if self.is_wrong_host() => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoSpace { .. } => Some("choose another directory with --to".into()),
            Self::NotABackup(_) => Some("pass a directory that `stead fleet backup` created".into()),
            Self::Unrestorable { source: Defect::Archive { .. } | Defect::Outdated, .. } => {
                Some("keep your older backups, fix the cause and take another backup".into())
            }
            Self::Unrestorable { .. } => Some(
                "keep your older backups, and check that this release of Stead supports the engine's version"
                    .into(),
            ),
            _ if self.is_wrong_host() => Some(WRONG_HOST_HINT.into()),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct BackupOptions<'a> {
    /// Whether to write an SQL dump, which requires a quorum.
    pub with_dump: bool,
    /// The members that are left out if they cannot be archived.
    pub optional: &'a [MemberName],
}

/// A completed backup.
#[derive(Debug)]
pub struct Saved {
    pub manifest: Manifest,
    /// The optional members that were left out, each with the cause.
    pub skipped: Vec<(MemberName, BackupError)>,
}

/// Returns the members whose daemons do not respond. Their status does not show this: it changes late, and never for an
/// evacuated member.
pub async fn members_down(client: &Client, members: &[MemberName]) -> Vec<MemberName> {
    let pings = members.iter().map(async |member| {
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, client.member_server(&member.0)).await;
        (!matches!(response, Ok(Ok(_)))).then(|| member.clone())
    });
    join_all(pings).await.into_iter().flatten().collect()
}

/// Backs up `members` into a new directory.
pub async fn back_up(
    shell: &dyn Shell,
    members: &[MemberName],
    dir: &Path,
    options: BackupOptions<'_>,
) -> Result<Saved, BackupError> {
    if dir.symlink_metadata().is_ok() {
        return Err(BackupError::Exists(dir.to_owned()));
    }
    let mut skipped = Vec::new();
    let mut skip = |member: &MemberName, error: BackupError| {
        if !options.optional.contains(member) || matches!(error, BackupError::File(_)) {
            return Err(error);
        }
        skipped.push((member.clone(), error));
        Ok(())
    };
    let mut found = BTreeMap::new();
    for (member, daemon) in daemon::detect_all(shell, members).await {
        match daemon {
            Ok(daemon) => drop(found.insert(member, daemon)),
            Err(reason) => skip(&member, BackupError::Daemon { member: member.clone(), reason })?,
        }
    }
    let part = PartialDir::beside(dir)?;
    let needed_mib = found.values().map(|daemon| daemon.database_kib).sum::<u64>() / 1024;
    let space = rustix::fs::statvfs(part.path()).at("check free space in", part.path())?;
    let free_mib = space.f_bavail.saturating_mul(space.f_frsize) >> 20;
    if needed_mib >= free_mib {
        return Err(BackupError::NoSpace { needed_mib, free_mib, dir: dir.to_owned() });
    }
    let copies = found.iter().map(async |(member, daemon)| {
        let copy = archive_member(shell, member, daemon, part.path());
        if !options.optional.contains(member) {
            return copy.await;
        }
        tokio::time::timeout(ARCHIVE_TIMEOUT, copy).await.unwrap_or_else(|_| {
            Err(BackupError::Command { member: member.clone(), reason: ShellError::Timeout(ARCHIVE_TIMEOUT) })
        })
    });
    let mut archives = BTreeMap::new();
    for (member, archive) in found.keys().zip(join_all(copies).await) {
        match archive {
            Ok(archive) => drop(archives.insert(member.clone(), archive)),
            Err(error) => {
                skip(member, error)?;
                let _ = fs::remove_file(part.path().join(archive_name(member)));
            }
        }
    }
    if options.with_dump {
        if archives.is_empty() && !skipped.is_empty() {
            return Err(skipped.remove(0).1);
        }
        dump_through_any(shell, &found, part.path()).await?;
    }
    let manifest = Manifest {
        at: Timestamp::now(),
        engine: found.values().next().map_or("", |daemon| daemon.dialect.facts().title).to_owned(),
        members: archives,
    };
    let file = part.path().join(MANIFEST_FILE);
    stead_files::write_json(&file, &manifest, Durability::Durable).at("write", &file)?;
    part.commit(dir)?;
    Ok(Saved { manifest, skipped })
}

/// Saves the SQL dump through the first member that can produce it.
async fn dump_through_any(
    shell: &dyn Shell,
    daemons: &BTreeMap<MemberName, Daemon>,
    dir: &Path,
) -> Result<(), BackupError> {
    let mut failure = BackupError::NoDaemon;
    for (member, daemon) in daemons {
        // A daemon that hangs or waits for an upgrade never responds.
        let probe =
            tokio::time::timeout(RESPONSE_TIMEOUT, shell.run(&member.0, &daemon.sql("SELECT 1"))).await;
        if !matches!(probe, Ok(Ok(output)) if output.code == 0) {
            continue;
        }
        match write_dump(shell, member, &daemon.sql(".dump"), dir).await {
            Ok(()) => return Ok(()),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Runs the `dump` command on a member and saves its output as the backup's SQL dump.
///
/// # Errors
/// Fails if the cluster has no quorum or the file cannot be written.
pub async fn write_dump(
    shell: &dyn Shell,
    member: &MemberName,
    dump: &[String],
    dir: &Path,
) -> Result<(), BackupError> {
    let path = dir.join(DUMP_FILE);
    let output = shell.run_to_file(&member.0, dump, create_private(&path)?).await;
    let output = output.map_err(|reason| BackupError::Command { member: member.clone(), reason })?;
    // The dump is a single transaction, so a complete one ends with COMMIT.
    let is_complete = stead_files::tail(&path, 99).trim_end().ends_with("COMMIT;");
    if output.code != 0 || !is_complete {
        return Err(BackupError::Dump { member: member.clone(), stderr: output.stderr.trim().to_owned() });
    }
    File::open(&path).and_then(|file| file.sync_all()).at("write", &path)?;
    Ok(())
}

fn archive_name(member: &MemberName) -> String {
    format!("{}.tar.gz", member.0.replace('/', "_"))
}

/// Downloads a member's archive and verifies it.
async fn archive_member(
    shell: &dyn Shell,
    member: &MemberName,
    daemon: &Daemon,
    dir: &Path,
) -> Result<MemberArchive, BackupError> {
    let file = archive_name(member);
    let path = dir.join(&file);
    let argv = ["sh", "-c", ARCHIVE_SCRIPT, "sh", &daemon.directory].map(str::to_owned);
    let mut tries = 1;
    loop {
        let output = shell.run_to_file(&member.0, &argv, create_private(&path)?).await;
        let output = output.map_err(|reason| BackupError::Command { member: member.clone(), reason })?;
        let written = path.clone();
        let read = tokio::task::spawn_blocking(move || archive::verify(&written)).await;
        let read = read.unwrap_or_else(|e| Err(io::Error::other(e).into()));
        tries += 1;
        match read {
            // tar exits with 1 if a file was modified, renamed or removed while it was being read.
            Ok(position) if output.code == 0 || (output.code == 1 && tries > MAX_ATTEMPTS) => {
                let written = File::open(&path).and_then(|file| file.sync_all().and(file.metadata()));
                return Ok(MemberArchive { file, bytes: written.at("write", &path)?.len(), position });
            }
            _ if output.code > 1 => {
                let reason = output.script_error("tar");
                return Err(BackupError::Command { member: member.clone(), reason });
            }
            Err(source) if tries > MAX_ATTEMPTS => {
                return Err(BackupError::Incomplete { member: member.clone(), source });
            }
            _ => {}
        }
    }
}

/// Returns the fingerprint of the cluster certificate in the backup at `dir`. Does blocking I/O.
pub fn cluster_of(dir: &Path) -> Option<String> {
    let member = Manifest::read(dir).ok()?.members.into_values().next()?;
    archive::certificate(&dir.join(member.file), "cluster.crt")
}

/// Creates or truncates a file with mode 0600.
fn create_private(path: &Path) -> Result<File, PathError> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path).at("create", path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_database_close_to_the_newest_may_replace_it() {
        let member = |name: &str, term, entry| {
            let position = Some(Position { term, entry });
            (MemberName::from(name), MemberArchive { file: name.to_owned(), bytes: 1, position })
        };
        let members = [
            member("close", 5, 998),
            member("newest", 5, 1000),
            member("behind", 5, 100),
            member("deposed", 4, 1001),
        ];
        let manifest = Manifest { at: Timestamp::now(), engine: "Incus".into(), members: members.into() };
        let files: Vec<&str> = manifest.up_to_date().into_iter().map(|archive| &*archive.file).collect();
        assert_eq!(files, ["newest", "close"]);
    }
}
