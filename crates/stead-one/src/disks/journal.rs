//! The undo journal for a VM's disks. One JSON line is appended before each step runs.
//!
//! The journal is stored in `/run`, so a reboot clears it along with the mounts. A crash can truncate only the last
//! line, and the step for that line has not started.

use super::{DiskError, step::Undo};
use crate::ids::DiskId;
use serde::{Deserialize, Serialize};
use std::{
    fs,
    fs::{File, OpenOptions},
    io::Write,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};
use stead_core::format::{self, Format, FormatError, Stored};
use stead_os::{PathContext, PathError};

const FILE: &str = "journal";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub disk: DiskId,
    #[serde(flatten)]
    pub undo: Undo,
}

impl Stored for Entry {
    const FORMAT: Format = Format::implicit("disk journal");
}

/// The journal of one VM.
#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    entries: Vec<Entry>,
}

impl Journal {
    /// Returns false only if it is certain that the journal in `directory` has no entries.
    pub fn has_entries(directory: &Path) -> bool {
        directory.join(FILE).try_exists().unwrap_or(true)
    }
    /// Lists the mount points in the journal in `directory`, or none if it cannot be read. The VM's lock is not needed.
    pub(crate) fn mount_points(directory: &Path) -> Vec<PathBuf> {
        let text = fs::read_to_string(directory.join(FILE)).unwrap_or_default();
        let mount_point = |entry: Entry| match entry.undo {
            Undo::Unmount { at } => Some(at),
            _ => None,
        };
        parse(&text).unwrap_or_default().into_iter().filter_map(mount_point).collect()
    }
    /// Opens the journal in `directory`, creating the directory if needed. A truncated last line is discarded.
    ///
    /// # Errors
    /// Fails on I/O errors, and if the journal is corrupt or was written by a newer release.
    pub fn open(directory: &Path) -> Result<Self, DiskError> {
        fs::create_dir_all(directory).at("create", directory)?;
        // The VM's disks are mounted under this directory. Prevent other users on the host from accessing the files and
        // setuid binaries on those disks.
        fs::set_permissions(directory, fs::Permissions::from_mode(0o700))
            .at("set permissions on", directory)?;
        let path = directory.join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(e) => return Err(PathError::new("read", &path)(e).into()),
        };
        let entries = parse(&text).map_err(std::io::Error::from).at("read", &path)?;
        let mut journal = Self { path, entries };
        if !text.is_empty() && !text.ends_with('\n') {
            journal.rewrite()?;
        }
        Ok(journal)
    }
    /// Returns all entries, oldest first.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }
    /// Appends an entry. The caller must not run the step until this has succeeded.
    pub fn add(&mut self, disk: DiskId, undo: Undo) -> Result<(), DiskError> {
        let entry = Entry { disk, undo };
        let mut line =
            format::encode(&entry).map_err(std::io::Error::from).at("write", &self.path)?.to_string();
        line.push('\n');
        let open = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path);
        open.and_then(|mut f| f.write_all(line.as_bytes())).at("write", &self.path)?;
        self.entries.push(entry);
        Ok(())
    }
    /// Keeps only the entries for which `keep` returns true. Deletes the file if none remain.
    pub fn retain(&mut self, keep: impl Fn(&Entry) -> bool) -> Result<(), DiskError> {
        self.entries.retain(|e| keep(e));
        self.rewrite()
    }

    fn rewrite(&mut self) -> Result<(), DiskError> {
        if self.entries.is_empty() {
            return match fs::remove_file(&self.path) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    Err(PathError::new("remove", &self.path)(e).into())
                }
                _ => Ok(()),
            };
        }
        let temporary = self.path.with_extension("new");
        let write = || {
            let mut file = File::create(&temporary)?;
            for entry in &self.entries {
                serde_json::to_writer(&mut file, &format::encode(entry)?)?;
                file.write_all(b"\n")?;
            }
            fs::rename(&temporary, &self.path)
        };
        Ok(write().at("write", &self.path)?)
    }
}

fn parse(text: &str) -> Result<Vec<Entry>, FormatError> {
    text.split_inclusive('\n').filter(|line| line.ends_with('\n')).map(format::decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_persist_until_removed() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::open(dir.path()).unwrap();
        journal.add(DiskId(0), Undo::Unmount { at: "/a".into() }).unwrap();
        journal.add(DiskId(1), Undo::UnmapRbd { image: "one/x".into() }).unwrap();
        // Simulate a crash in the middle of writing a line.
        let path = dir.path().join("journal");
        let mut text = fs::read_to_string(&path).unwrap();
        insta::assert_snapshot!(text, @r#"
        {"disk":0,"undo":"unmount","at":"/a"}
        {"disk":1,"undo":"unmap_rbd","image":"one/x"}
        "#);
        text.push_str(r#"{"disk":1,"und"#);
        fs::write(&path, text).unwrap();
        let mut journal = Journal::open(dir.path()).unwrap();
        assert_eq!(journal.entries().len(), 2);
        journal.add(DiskId(1), Undo::Unmount { at: "/b".into() }).unwrap();
        assert_eq!(Journal::open(dir.path()).unwrap().entries().len(), 3);
        journal.retain(|e| e.disk == DiskId(0)).unwrap();
        assert_eq!(Journal::open(dir.path()).unwrap().entries().len(), 1);
        journal.retain(|_| false).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn a_journal_of_a_newer_release_is_refused_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let text = "{\"disk\":0,\"undo\":\"later\"}\n{\"disk\":1,";
        fs::write(dir.path().join("journal"), text).unwrap();
        let error = stead_os::chain(&Journal::open(dir.path()).unwrap_err());
        assert!(error.ends_with("upgrade Stead"), "{error}");
        assert_eq!(fs::read_to_string(dir.path().join("journal")).unwrap(), text);
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Entry>("one-disks.");
    }
}
