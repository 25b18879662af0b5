//! Backs up a cluster's database and its members' keys to this host.
//!
//! ```text
//! DIR/manifest.json     the list of files, and the last raft entry in each member's database
//!    MEMBER.tar.gz     `database`, `cluster.*` and `server.*` from the engine's state directory; missing if the member
//!                      was down
//!    global.sql        an SQL dump; missing if the cluster had no quorum
//! ```
//! A backup contains the cluster's private keys, so only its owner can read it. It is written under a temporary name
//! and renamed after every archive has been verified.
//!
//! Instances and volumes are not backed up.

use crate::{
    daemon,
    daemon::{Daemon, DetectError},
    database::{
        Log, LogError, Position, certificate_fingerprint, partial::PartialDir, replay, sqlite::Database,
    },
    shell::{Shell, ShellError, WRONG_HOST_HINT},
};
use futures_util::future::join_all;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs,
    fs::{File, OpenOptions},
    io,
    io::{BufReader, Read},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_files::Durability;
use stead_incus::Client;
use stead_model::{
    Failure, FailureKind,
    format::{Format, Stored},
};
use stead_os::{PathContext, PathError, chain};
use stead_placement::snapshot::MemberName;

/// Archives a member's database and keys. The first argument is the engine's state directory.
const ARCHIVE_SCRIPT: &str = r#"cd "$1" && set -- database && for file in cluster.* server.*; do
[ -f "$file" ] && set -- "$@" "$file"; done; exec tar -cz "$@""#;

/// Maximum number of attempts to archive a member whose daemon keeps writing to its database.
const MAX_ATTEMPTS: u32 = 5;
/// Size limit for a raft segment. A real segment holds 8 MiB, or a single larger transaction.
const MAX_SEGMENT_BYTES: u64 = 1 << 30;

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

/// A failed backup. Its partial files have been removed.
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
    #[error(transparent)]
    File(#[from] PathError),
}

/// The reason why a member's archive is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The file is truncated or is not a tar.gz archive.
    #[error("cannot read the archive")]
    Archive(#[from] io::Error),
    #[error(transparent)]
    Database(#[from] LogError),
    #[error("{0} is missing")]
    Missing(&'static str),
}

impl BackupError {
    fn is_wrong_host(&self) -> bool {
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
            _ if self.is_wrong_host() => Some(WRONG_HOST_HINT.into()),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct BackupOptions<'a> {
    /// Whether to write an SQL dump, which requires a quorum.
    pub with_dump: bool,
    /// The members that are left out if they cannot be archived. A shell that reaches the wrong host is still an error.
    pub optional: &'a [MemberName],
}

/// A completed backup.
#[derive(Debug)]
pub struct Saved {
    pub manifest: Manifest,
    /// The optional members that were left out, each with the error message.
    pub skipped: Vec<(MemberName, String)>,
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
        if !options.optional.contains(member)
            || error.is_wrong_host()
            || matches!(error, BackupError::File(_))
        {
            return Err(error);
        }
        skipped.push((member.clone(), chain(&error)));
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
    let copies = found.iter().map(|(member, daemon)| archive_member(shell, member, daemon, part.path()));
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
        let (member, daemon) =
            responding(shell, &found, options.optional).await.ok_or(BackupError::NoDaemon)?;
        write_dump(shell, member, &daemon.sql(".dump"), part.path()).await?;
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

/// Finds a member whose daemon runs queries. A daemon that hangs or waits for an upgrade never responds.
async fn responding<'a>(
    shell: &dyn Shell,
    daemons: &'a BTreeMap<MemberName, Daemon>,
    down: &[MemberName],
) -> Option<(&'a MemberName, &'a Daemon)> {
    let mut candidates: Vec<_> = daemons.iter().collect();
    candidates.sort_by_key(|(member, _)| down.contains(member));
    for &(member, daemon) in &candidates {
        let output =
            tokio::time::timeout(RESPONSE_TIMEOUT, shell.run(&member.0, &daemon.sql("SELECT 1"))).await;
        if matches!(output, Ok(Ok(output)) if output.code == 0) {
            return Some((member, daemon));
        }
    }
    None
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
        let read = tokio::task::spawn_blocking(move || verify_archive(&written)).await;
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

/// Verifies an archive and returns the last raft entry of the database in it. Does blocking I/O.
pub fn verify_archive(copy: &Path) -> Result<Option<Position>, ArchiveError> {
    let packed = flate2::read::GzDecoder::new(BufReader::new(File::open(copy)?));
    let mut archive = tar::Archive::new(packed);
    let (mut log, mut has_local) = (Log::default(), false);
    for entry in archive.entries()? {
        let entry = entry?;
        let path = entry.path()?.into_owned();
        has_local |= path == Path::new("database/local.db");
        let Ok(name) = path.strip_prefix("database/global") else { continue };
        let name = name.to_string_lossy();
        let mut content = Vec::new();
        if Log::needs_content(&name) {
            entry.take(MAX_SEGMENT_BYTES).read_to_end(&mut content)?;
        }
        log.add(&name, &content)?;
    }
    // Read to the end so that the gzip checksum is verified.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    match has_local {
        true => Ok(log.end()?),
        false => Err(ArchiveError::Missing("database/local.db")),
    }
}

/// Reconstructs the cluster's database from a member's archive. Returns `None` if the archive is unreadable, is larger
/// than [`replay::MAX_BYTES`], or has an unknown format. Does blocking I/O.
pub fn read_database(copy: &Path) -> Option<Database> {
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(BufReader::new(File::open(copy).ok()?)));
    let (mut files, mut remaining) = (BTreeMap::new(), replay::MAX_BYTES as u64);
    for entry in archive.entries().ok()? {
        let mut entry = entry.ok()?;
        let path = entry.path().ok()?.into_owned();
        let Ok(name) = path.strip_prefix("database/global") else { continue };
        remaining = remaining.checked_sub(entry.size())?;
        let mut content = Vec::new();
        entry.read_to_end(&mut content).ok()?;
        files.insert(name.to_string_lossy().into_owned(), content);
    }
    replay::replay(&files)
}

/// Returns the fingerprint of the cluster certificate in the backup at `dir`. Does blocking I/O.
pub fn cluster_of(dir: &Path) -> Option<String> {
    let file = File::open(dir.join(Manifest::read(dir).ok()?.members.into_values().next()?.file)).ok()?;
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(BufReader::new(file)));
    let mut entries = archive.entries().ok()?.map_while(Result::ok);
    let entry = entries.find(|entry| entry.path().is_ok_and(|path| path == Path::new("cluster.crt")))?;
    certificate_fingerprint(io::read_to_string(entry.take(1 << 20)).ok()?.as_bytes())
}

/// Creates or truncates a file with mode 0600.
fn create_private(path: &Path) -> Result<File, PathError> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path).at("create", path)
}
