//! Checks a saved cluster's archive against size and content limits before anything is unpacked.

use std::{
    fs::File,
    io,
    io::{Read, Write},
    path::{Component, Path, PathBuf},
};
use stead_cluster::{Layout, Record, access::backup_file, state::shared_volumes};
use stead_core::format::{self, FormatError};
use stead_files::archive::{BoundedArchive, stored_size};
use stead_image::{ImageError, archive::compression, store::space};

/// The first bytes of a zstd frame (RFC 8878, section 3.1.1).
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// Maximum number of files and directories. Overlays account for most of them.
const MAX_ENTRIES: usize = 1_000_000;
/// Maximum size of `cluster.json`: the largest allowed cluster file, as indented JSON.
const MAX_RECORD_BYTES: u64 = 64 << 20;
/// Assumed disk space overhead per entry.
const BLOCK_BYTES: u64 = 4096;
/// The top-level entries that `stead cluster save` writes, besides backups.
const TOP_LEVEL: [&str; 8] = [
    "cluster.json",
    "pki",
    "nodes",
    Layout::LOADED_IMAGES,
    shared_volumes::ARCHIVE,
    super::FILES,
    "images",
    "blobs",
];

/// Why an archive was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ScanError {
    #[error("the file is not a zstd-compressed tar archive, which is what `stead cluster save` writes")]
    Format,
    #[error("the archive is truncated or corrupt: {0}")]
    Corrupt(io::Error),
    #[error("unexpected entry {}", .0.display())]
    Entry(PathBuf),
    #[error("cluster.json is missing")]
    NoRecord,
    #[error("cluster.json exceeds the limit of {} MiB", MAX_RECORD_BYTES >> 20)]
    LargeRecord,
    #[error("the archive has more than {MAX_ENTRIES} entries")]
    ManyEntries,
    #[error(transparent)]
    Space(ImageError),
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for ScanError {
    fn from(error: io::Error) -> Self {
        let is_os_error = error.raw_os_error().is_some() && error.kind() != io::ErrorKind::IsADirectory;
        if is_os_error { Self::Io(error) } else { Self::Corrupt(error) }
    }
}

/// Reads the entire archive and checks that its contents fit into `directory`.
///
/// A pipe cannot be read twice, so its content is copied to an unnamed file in `directory`, which is returned.
pub(super) fn check(path: &Path, directory: &Path) -> Result<Option<File>, ScanError> {
    let copy = (!path.is_file()).then(|| tempfile::tempfile_in(directory)).transpose()?;
    let mut file =
        Tee { from: stead_files::input::open(path)?, to: copy.as_ref().map(File::try_clone).transpose()? };
    let mut magic = Vec::new();
    (&mut file).take(ZSTD_MAGIC.len() as u64).read_to_end(&mut magic)?;
    if magic != ZSTD_MAGIC {
        return Err(ScanError::Format);
    }
    let tar = compression::decompressed(io::Cursor::new(magic).chain(file))?;
    entries(tar, &|bytes| space::check(directory, bytes))?;
    Ok(copy)
}

/// Checks the entries of an uncompressed archive. `has_space` is called with the bytes that are needed so far.
pub fn entries(tar: impl Read, has_space: &dyn Fn(u64) -> Result<(), ImageError>) -> Result<(), ScanError> {
    let mut archive = BoundedArchive::new(tar);
    let (mut total, mut has_record) = (0_u64, false);
    for (count, entry) in archive.entries()?.enumerate() {
        let mut entry = entry?;
        if count == MAX_ENTRIES {
            return Err(ScanError::ManyEntries);
        }
        let path = entry.path()?.into_owned();
        let mut parts = path.components().filter(|part| *part != Component::CurDir);
        let top = parts.next().map(Component::as_os_str);
        if top.is_some_and(|top| !TOP_LEVEL.iter().any(|known| top == *known) && !backup_file::is_latest(top))
            || parts.any(|part| part == Component::ParentDir)
        {
            return Err(ScanError::Entry(path));
        }
        if top.is_some_and(|top| top == "cluster.json") {
            has_record = true;
            if entry.size() > MAX_RECORD_BYTES {
                return Err(ScanError::LargeRecord);
            }
            // `cluster.json` comes first in the archive. An archive in a newer format is therefore reported as such,
            // before the scan reaches an entry that this release does not recognise.
            let mut json = Vec::new();
            entry.read_to_end(&mut json)?;
            if let Err(newer @ FormatError::Newer(_)) = format::decode::<Record>(&json) {
                return Err(ScanError::Io(newer.into()));
            }
        }
        total = total.saturating_add(stored_size(&entry)?).saturating_add(BLOCK_BYTES);
        has_space(total).map_err(ScanError::Space)?;
    }
    archive.finish()?;
    if has_record { Ok(()) } else { Err(ScanError::NoRecord) }
}

/// A reader that also copies its data to a file, if one is given.
struct Tee<R> {
    from: R,
    to: Option<File>,
}

impl<R: Read> Read for Tee<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        if let Some(to) = &mut self.to {
            to.write_all(&buffer[..count])?;
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::FileExt};

    /// Builds an archive whose last entry declares `size` bytes but contains no data.
    fn archive(names: &[&str], size: u64) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        for (at, name) in names.iter().enumerate() {
            let mut header = tar::Header::new_gnu();
            header.set_size(if at + 1 == names.len() { size } else { 0 });
            tar.append_data(&mut header, name, io::empty()).unwrap();
        }
        tar.into_inner().unwrap()
    }

    #[test]
    fn limits_apply_before_the_data_is_read() {
        let scan = |names: &[&str], size| {
            entries(&archive(names, size)[..], &|bytes| space::check(&std::env::temp_dir(), bytes))
        };
        scan(&["./cluster.json", "pki/ca.pem", "backup.tar", "east.backup.tar"], 0).unwrap();
        assert!(matches!(scan(&["etc/passwd"], 0), Err(ScanError::Entry(_))));
        assert!(matches!(scan(&["pki/ca.pem"], 0), Err(ScanError::NoRecord)));
        assert!(matches!(scan(&["cluster.json"], 1 << 30), Err(ScanError::LargeRecord)));
        assert!(matches!(scan(&["cluster.json", "files/a"], 1 << 60), Err(ScanError::Space(_))));
        assert!(matches!(scan(&["cluster.json", "files/a"], 1 << 20), Err(ScanError::Corrupt(_))));
    }

    #[test]
    fn a_newer_release_is_reported_before_unknown_entries() {
        let mut tar = tar::Builder::new(Vec::new());
        for (name, text) in [("cluster.json", r#"{"schema": 99}"#), ("later", "")] {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            tar.append_data(&mut header, name, text.as_bytes()).unwrap();
        }
        let error = entries(&tar.into_inner().unwrap()[..], &|_| Ok(())).unwrap_err();
        assert!(error.to_string().ends_with("upgrade Stead"), "{error}");
    }

    #[test]
    fn holes_in_a_sparse_disk_need_no_space() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cluster.json"), "{}").unwrap();
        fs::create_dir(dir.path().join("nodes")).unwrap();
        let disk = File::create(dir.path().join("nodes/disk.raw")).unwrap();
        (0..40).for_each(|extent: u64| disk.write_all_at(b"data", extent << 34).unwrap());
        let file = dir.path().join("saved");
        let tar =
            super::super::tar("write", &file).unwrap().args(["--create", "--sparse", "--file"]).arg(&file);
        tar.args(["nodes", "cluster.json"]).directory(dir.path()).run().unwrap();
        assert!(check(&file, dir.path()).unwrap().is_none());
    }
}
