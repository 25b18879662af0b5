//! Copies of a cluster's database and of its members' keys, on this host, before something that may harm them.
//!
//! ```text
//! FOLDER/manifest.json     what is here, and how far each member's copy of the database had come
//!        MEMBER.tar.gz     its `database`, `cluster.*` and `server.*`, as in the directory of its engine
//!        global.sql        the database as text; missing if the cluster had no majority
//! ```
//! All of it is for its owner only: it holds the keys of the cluster. A folder with its name is whole: it had another
//! one until all copies were read again.
//!
//! Owns these files. Does not own instances, which are in the members' pools.

use crate::{
    daemon::{self, Daemon},
    database::{Flaw, Log, Position, replay, sqlite::Database},
    shell::Shell,
};
use futures_util::future::try_join_all;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, BufReader, Read},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_files::Durability;
use stead_model::format::{Format, Stored};
use stead_model::{Failure, FailureKind};
use stead_os::{PathContext, PathError};
use stead_placement::snapshot::MemberName;

/// Packs what a member needs to be itself again, in the directory given as the first argument.
const PACK: &str = r#"cd "$1" && set -- database && for file in cluster.* server.*; do
[ -f "$file" ] && set -- "$@" "$file"; done; exec tar -cz "$@""#;

/// How often a member is copied again because its daemon wrote meanwhile.
const TRIES: u32 = 5;
/// The extension of a backup while it is written. Folders with it are removed, beside whatever the user keeps there.
const PART: &str = "stead-backup-part";
/// After this long nobody writes a backup any more that is not whole.
const ABANDONED: Duration = Duration::from_secs(3600);

/// Larger segments there are not: they have 8 MiB, or one transaction.
const MOST_SEGMENT: u64 = 1 << 30;

/// The database as text, from any member.
const DUMP: &str = "global.sql";

/// What a backup has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// When it was made.
    pub at: Timestamp,
    /// `Incus` or `LXD`.
    pub engine: String,
    /// The members.
    pub members: BTreeMap<MemberName, Kept>,
}

impl Stored for Manifest {
    const FORMAT: Format = Format::new("backup manifest");
}

/// The copy of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kept {
    /// Its file.
    pub file: String,
    /// The file's size.
    pub bytes: u64,
    /// The last entry of its database; none for a member without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
}

/// Why there is no backup. Nothing is left of it then.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The folder exists.
    #[error("{} exists already", .0.display())]
    Exists(PathBuf),
    /// Nothing is known of a member's daemon.
    #[error("{member} cannot be backed up: {why}")]
    Member {
        /// The member.
        member: MemberName,
        /// Why.
        why: String,
    },
    /// There is no room on this host.
    #[error("the databases may need {needed_mib} MiB in {}, where {free_mib} MiB are free", folder.display())]
    Room {
        /// What all databases have.
        needed_mib: u64,
        /// What is free.
        free_mib: u64,
        /// Where.
        folder: PathBuf,
    },
    /// A copy of a member is not whole, also when it is made again.
    #[error("the copy of {member} is not whole")]
    Torn {
        /// The member.
        member: MemberName,
        /// Why.
        #[source]
        source: CopyError,
    },
    /// A file of this host cannot be read or written.
    #[error(transparent)]
    File(#[from] PathError),
}

/// What is wrong with a copy.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// It is no archive, or one that was cut off.
    #[error("it cannot be read")]
    Archive(#[from] io::Error),
    /// The database in it.
    #[error(transparent)]
    Database(#[from] Flaw),
    /// A part of it.
    #[error("{0} is missing")]
    Missing(&'static str),
}

impl Failure for BackupError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Exists(_) => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Room { .. } => Some("name another folder with --to".into()),
            _ => None,
        }
    }
}

/// Backs up members into a new folder. With `text`, also writes the database as text, which needs a majority.
///
/// # Errors
/// [`BackupError`].
pub async fn back_up(
    shell: &dyn Shell,
    members: &[MemberName],
    folder: &Path,
    text: bool,
) -> Result<Manifest, BackupError> {
    if folder.symlink_metadata().is_ok() {
        return Err(BackupError::Exists(folder.to_owned()));
    }
    let mut found = BTreeMap::new();
    for (member, daemon) in daemon::daemons(shell, members).await {
        let daemon = daemon.map_err(|why| BackupError::Member { member: member.clone(), why })?;
        found.insert(member, daemon);
    }
    sweep(folder);
    let mut part = folder.as_os_str().to_owned();
    part.push(format!(".{PART}"));
    let part = Part::new(part.into())?;
    let needed_mib = found.values().map(|daemon| daemon.database_kib).sum::<u64>() / 1024;
    let space = rustix::fs::statvfs(&part.0).at("look at", &part.0)?;
    let free_mib = space.f_bavail.saturating_mul(space.f_frsize) >> 20;
    if needed_mib >= free_mib {
        return Err(BackupError::Room { needed_mib, free_mib, folder: folder.to_owned() });
    }
    let copies = found.iter().map(|(member, daemon)| copy(shell, member, daemon, &part.0));
    let copies = try_join_all(copies).await?;
    let first = found.first_key_value();
    if let Some((member, daemon)) = first.filter(|_| text) {
        write_text(shell, member, &daemon.sql(".dump"), &part.0).await?;
    }
    let manifest = Manifest {
        at: Timestamp::now(),
        engine: first.map_or("", |(_, daemon)| daemon.dialect.facts().title).to_owned(),
        members: found.into_keys().zip(copies).collect(),
    };
    let file = part.0.join("manifest.json");
    stead_files::write_json(&file, &manifest, Durability::Durable).at("write", &file)?;
    part.becomes(folder)?;
    Ok(manifest)
}

/// Removes what killed runs have left beside a backup: half copies, with keys in them.
fn sweep(folder: &Path) {
    let beside = folder.parent().and_then(|parent| fs::read_dir(parent).ok());
    for left in beside.into_iter().flatten().flatten().map(|entry| entry.path()) {
        let age = || left.metadata().ok()?.modified().ok()?.elapsed().ok();
        if left.extension().is_some_and(|end| end == PART) && age().is_some_and(|age| age > ABANDONED) {
            let _ = fs::remove_dir_all(&left);
        }
    }
}

/// Writes the database as text, as this command prints it on a member, into the folder of a backup.
///
/// # Errors
/// [`BackupError`]: the cluster has no majority, or the file cannot be written.
pub async fn write_text(
    shell: &dyn Shell,
    member: &MemberName,
    dump: &[String],
    folder: &Path,
) -> Result<(), BackupError> {
    let path = folder.join(DUMP);
    let ran = shell.save(&member.0, dump, private(&path)?).await;
    let failed = |why| BackupError::Member { member: member.clone(), why };
    let ran = ran.map_err(failed)?;
    // It is one transaction.
    let is_whole = stead_files::tail(&path, 99).trim_end().ends_with("COMMIT;");
    if ran.code != 0 || !is_whole {
        return Err(failed(format!("its database does not answer: {}", ran.stderr.trim())));
    }
    File::open(&path).and_then(|file| file.sync_all()).at("write", &path)?;
    Ok(())
}

/// Copies a member, and reads the copy.
async fn copy(
    shell: &dyn Shell,
    member: &MemberName,
    daemon: &Daemon,
    folder: &Path,
) -> Result<Kept, BackupError> {
    let file = format!("{}.tar.gz", member.0.replace('/', "_"));
    let path = folder.join(&file);
    let argv = ["sh", "-c", PACK, "sh", &daemon.directory].map(str::to_owned);
    let mut tries = 1;
    loop {
        let ran = shell.save(&member.0, &argv, private(&path)?).await;
        let ran = ran.map_err(|why| BackupError::Member { member: member.clone(), why })?;
        let written = path.clone();
        let read = tokio::task::spawn_blocking(move || end_of(&written)).await;
        let read = read.unwrap_or_else(|e| Err(io::Error::other(e).into()));
        tries += 1;
        match read {
            // tar ends with 1 when a file was written, renamed or removed while it read it.
            Ok(position) if ran.code == 0 || (ran.code == 1 && tries > TRIES) => {
                let written = File::open(&path).and_then(|file| file.sync_all().and(file.metadata()));
                return Ok(Kept { file, bytes: written.at("write", &path)?.len(), position });
            }
            _ if ran.code > 1 => {
                let why = ran.stderr.trim().to_owned();
                return Err(BackupError::Member { member: member.clone(), why });
            }
            Err(source) if tries > TRIES => {
                return Err(BackupError::Torn { member: member.clone(), source });
            }
            _ => {}
        }
    }
}

/// Reads a copy to its end; the last entry of the database in it. Blocks.
///
/// # Errors
/// It is not whole.
pub fn end_of(copy: &Path) -> Result<Option<Position>, CopyError> {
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
        if Log::reads(&name) {
            entry.take(MOST_SEGMENT).read_to_end(&mut content)?;
        }
        log.add(&name, &content)?;
    }
    // The checksum is at the end.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    match has_local {
        true => Ok(log.end()?),
        false => Err(CopyError::Missing("database/local.db")),
    }
}

/// Reconstructs the cluster's database from a member's copy. Returns `None` if the copy cannot be read, is larger than
/// [`replay::MAX_BYTES`], or has an unknown format. Blocks.
pub fn database_of(copy: &Path) -> Option<Database> {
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

/// A new file for its owner only, in place of an earlier try.
fn private(path: &Path) -> Result<File, PathError> {
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path).at("make", path)
}

/// A new folder under another name until it is whole; removed if it never becomes so.
struct Part(PathBuf);

impl Part {
    fn new(path: PathBuf) -> Result<Self, PathError> {
        let parent = path.parent().unwrap_or(Path::new("/"));
        stead_files::private_dir(parent).at("make directory", parent)?;
        // Not one that is there.
        fs::DirBuilder::new().mode(0o700).create(&path).at("make directory", &path)?;
        Ok(Self(path))
    }
    fn becomes(self, folder: &Path) -> Result<(), PathError> {
        stead_files::sync_dir(&self.0).at("write", &self.0)?;
        fs::rename(&self.0, folder).at("make", folder)?;
        stead_files::sync_dir(folder.parent().unwrap_or(Path::new("/"))).at("write", folder)
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // After `becomes` there is none.
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_half_backups_are_swept() {
        let dir = tempfile::tempdir().unwrap();
        let [mine, half] = ["thesis.part", &format!("old.{PART}")].map(|name| dir.path().join(name));
        for folder in [&mine, &half] {
            fs::create_dir(folder).unwrap();
            File::open(folder).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        sweep(&dir.path().join("new"));
        assert_eq!((mine.exists(), half.exists()), (true, false));
    }
}
