//! Reads one member's archive in a backup. Every function does blocking I/O.

use super::{Log, LogError, Position, certificate_fingerprint, replay, sqlite::Database};
use flate2::read::GzDecoder;
use std::{
    collections::BTreeMap,
    fs::File,
    io,
    io::{BufReader, Read},
    path::Path,
};
use stead_files::archive::BoundedArchive;

/// Size limit for a raft segment. A real segment holds 8 MiB, or a single larger transaction.
const MAX_SEGMENT_BYTES: u64 = 1 << 30;
const MAX_CERTIFICATE_BYTES: u64 = 1 << 20;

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

fn open(copy: &Path) -> io::Result<BoundedArchive<GzDecoder<BufReader<File>>>> {
    Ok(BoundedArchive::new(GzDecoder::new(BufReader::new(File::open(copy)?))))
}

/// Verifies an archive and returns the last raft entry of the database in it.
pub fn verify(copy: &Path) -> Result<Option<Position>, ArchiveError> {
    let mut archive = open(copy)?;
    let mut log = Log::default();
    let mut has_local = false;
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
    archive.finish()?;
    match has_local {
        true => Ok(log.end()?),
        false => Err(ArchiveError::Missing("database/local.db")),
    }
}

/// Reconstructs the cluster's database from a member's archive. Returns `None` if the archive is unreadable, is larger
/// than [`replay::MAX_BYTES`], or has an unknown format.
pub fn read_database(copy: &Path) -> Option<Database> {
    let mut archive = open(copy).ok()?;
    let mut files = BTreeMap::new();
    let mut remaining = replay::MAX_BYTES as u64;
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

/// Returns the fingerprint of the certificate in the file `name`, such as `server.crt`.
pub fn certificate(copy: &Path, name: &str) -> Option<String> {
    let mut archive = open(copy).ok()?;
    let mut entries = archive.entries().ok()?.map_while(Result::ok);
    let entry = entries.find(|entry| entry.path().is_ok_and(|path| path == Path::new(name)))?;
    certificate_fingerprint(io::read_to_string(entry.take(MAX_CERTIFICATE_BYTES)).ok()?.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, write::GzEncoder};
    use std::io::Write;

    #[test]
    fn an_endless_name_is_not_read_into_memory() {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::GNULongName);
        header.set_size(4 << 30);
        header.set_cksum();
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut compressed = GzEncoder::new(file.as_file(), Compression::fast());
        compressed.write_all(header.as_bytes()).unwrap();
        compressed.write_all(&vec![b'a'; 65 << 20]).unwrap();
        compressed.finish().unwrap();
        let error = verify(file.path()).unwrap_err();
        assert_eq!(stead_os::chain(&error), "cannot read the archive: a header is too large");
    }
}
