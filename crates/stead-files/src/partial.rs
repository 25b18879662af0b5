//! Large output files that appear only when they are complete.

use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, open};
use std::{
    fs::{File, Permissions},
    io,
    os::{fd::AsRawFd, unix::fs::PermissionsExt},
    path::{Path, PathBuf},
};
use tempfile::{Builder, TempPath};

const PREFIX: &str = ".new-";

/// A file that is still being written. It has no name (`O_TMPFILE`), so it disappears even if this process is killed.
#[derive(Debug)]
pub struct PartialFile {
    pub file: File,
    /// A hidden name, on filesystems without `O_TMPFILE`, such as NFS.
    name: Option<TempPath>,
}

impl PartialFile {
    /// Creates the file in the directory of `target`. The umask applies to `mode`.
    pub fn next_to(target: &Path, mode: u32) -> io::Result<Self> {
        let directory = crate::parent(target);
        let unnamed =
            open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::from_raw_mode(mode));
        if let Some(file) = unnamed.ok().map(File::from).filter(|file| descriptor_path(file).exists()) {
            return Ok(Self { file, name: None });
        }
        let named =
            Builder::new().prefix(PREFIX).permissions(Permissions::from_mode(mode)).tempfile_in(directory);
        let (file, name) = named?.into_parts();
        Ok(Self { file, name: Some(name) })
    }

    /// Returns a path by which a child process can open the file.
    pub fn path(&self) -> PathBuf {
        self.name.as_deref().map_or_else(|| descriptor_path(&self.file), Path::to_owned)
    }

    /// Syncs the file and names it `target`. Fails if that exists.
    pub fn persist(self, target: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        match self.name {
            Some(name) => Ok(name.persist_noclobber(target)?),
            None => self.link(target),
        }
    }

    /// Like [`Self::persist`], but atomically replaces an existing file.
    pub fn replace(self, target: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        let name = match self.name {
            Some(name) => name,
            None => Builder::new()
                .prefix(PREFIX)
                .make_in(crate::parent(target), |name| self.link(name))?
                .into_temp_path(),
        };
        Ok(name.persist(target)?)
    }

    fn link(&self, name: &Path) -> io::Result<()> {
        Ok(linkat(CWD, self.path(), CWD, name, AtFlags::SYMLINK_FOLLOW)?)
    }
}

/// Returns a path that lets a child process open one of this process's files.
pub fn descriptor_path(file: &File) -> PathBuf {
    // The process ID that /proc uses differs from ours if /proc belongs to another PID namespace.
    let own = Path::new("/proc/self");
    own.canonicalize().as_deref().unwrap_or(own).join(format!("fd/{}", file.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_complete_files_appear_and_only_replace_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("out");
        let with = |text: &str| {
            let partial = PartialFile::next_to(&target, 0o600).unwrap();
            fs::write(partial.path(), text).unwrap();
            partial
        };
        drop(with("abandoned"));
        with("first").persist(&target).unwrap();
        assert_eq!(with("second").persist(&target).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&target).unwrap(), "first");
        with("third").replace(&target).unwrap();
        assert_eq!(fs::read_to_string(&target).unwrap(), "third");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
