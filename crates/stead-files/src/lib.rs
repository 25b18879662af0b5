//! Atomic, owner-only state files, and file locks that are released when the holding process exits.
//!
//! Callers decide where the files live and what they contain.

pub mod archive;
pub mod input;
pub mod partial;
pub mod reserve;
pub mod state;

use rustix::fs::{FlockOperation, flock, ioctl_ficlone, seek};
use serde::Serialize;
use std::{
    fs,
    fs::{DirBuilder, File, Permissions},
    io,
    io::{Read, Seek, SeekFrom, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::Path,
    time::Duration,
};
use stead_core::format::{self, Stored};
use stead_os::poll::Poller;

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Whether a file must survive a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The content is synced to disk before the rename, and the directory is synced after the rename.
    Durable,
    /// Nothing is synced. Use this for files that are valid only while a lock is held, since locks do not survive a
    /// reboot.
    Volatile,
}

/// Creates a directory and its parents with mode 0700.
pub fn private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Writes a file atomically with mode 0600. Readers see either the old or the new content, even if the write fails.
pub fn write(path: &Path, content: &[u8], durability: Durability) -> io::Result<()> {
    reserve::using(path, || write_via(parent(path), path, content, 0o600, durability))
}

/// Like [`write`], but sets `mode` and stages the file in `directory`, which must be on the same filesystem as `path`.
pub fn write_via(
    directory: &Path,
    path: &Path,
    content: &[u8],
    mode: u32,
    durability: Durability,
) -> io::Result<()> {
    let mut file = tempfile::Builder::new().prefix(".new-").tempfile_in(directory)?;
    file.write_all(content)?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    if durability == Durability::Durable {
        file.as_file().sync_all()?;
    }
    file.persist(path).map_err(|e| e.error)?;
    if durability == Durability::Durable {
        sync_dir(parent(path))?;
    }
    Ok(())
}

/// Syncs a directory, so that its entries survive a power failure.
pub fn sync_dir(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Syncs the directory that contains `path`, so that a new name survives a power failure.
pub fn sync_entry(path: &Path) -> io::Result<()> {
    sync_dir(parent(path))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Atomically writes a value as JSON in the current version of its format.
pub fn write_json<T: Stored>(path: &Path, value: &T, durability: Durability) -> io::Result<()> {
    write(path, &to_json(&format::encode(value)?)?, durability)
}

/// Serializes a value as indented JSON with a trailing newline.
pub fn to_json<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut json = serde_json::to_vec_pretty(value)?;
    json.push(b'\n');
    Ok(json)
}

/// Reads a JSON state file, migrating earlier versions of its format. Returns `None` if the file does not exist.
///
/// # Errors
/// If the file is invalid or was written by a newer Stead, the error has the kind [`io::ErrorKind::InvalidData`] and
/// wraps a [`format::FormatError`].
pub fn read_json<T: Stored>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(text) => Ok(Some(format::decode(text)?)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Returns the last `max` bytes of a file as text, or an empty string if the file cannot be read.
pub fn tail(path: &Path, max: u64) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = File::open(path)?;
        let size = file.metadata()?.len();
        file.seek(SeekFrom::Start(size.saturating_sub(max)))?;
        let mut text = Vec::new();
        file.take(max).read_to_end(&mut text)?;
        Ok(text)
    };
    String::from_utf8_lossy_owned(read().unwrap_or_default())
}

/// Copies a sparse file to a new file with mode 0600. Uses a reflink if the filesystem supports it, and otherwise
/// copies only the data extents.
///
/// A failure may leave a partial copy behind.
pub fn copy_sparse(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = File::open(from)?;
    let mut copy = File::options().write(true).create_new(true).mode(0o600).open(to)?;
    if ioctl_ficlone(&copy, &source).is_ok() {
        return Ok(());
    }
    let length = source.metadata()?.len();
    copy.set_len(length)?;
    let mut offset = 0;
    while offset < length {
        let begin = match seek(&source, rustix::fs::SeekFrom::Data(offset)) {
            // The rest is a hole.
            Err(rustix::io::Errno::NXIO) => break,
            begin => begin?,
        };
        let end = seek(&source, rustix::fs::SeekFrom::Hole(begin))?;
        source.seek(SeekFrom::Start(begin))?;
        copy.seek(SeekFrom::Start(begin))?;
        // On Linux, `io::copy` copies inside the kernel.
        io::copy(&mut Read::by_ref(&mut source).take(end - begin), &mut copy)?;
        offset = end;
    }
    Ok(())
}

/// An exclusive flock(2) on a file, which is created if missing. The lock is released on drop or when the process
/// exits.
#[derive(Debug)]
pub struct Lock(File);

impl Lock {
    /// Acquires the lock. Returns `None` if another process still holds it after `timeout`.
    pub fn take(path: &Path, timeout: Duration) -> io::Result<Option<Self>> {
        let file = open_lock(path)?;
        let poller = Poller::new(timeout, LOCK_POLL_INTERVAL);
        loop {
            match flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(Some(Self(file))),
                Err(rustix::io::Errno::WOULDBLOCK) if poller.wait_blocking() => {}
                Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
    }

    /// Acquires the lock, waiting indefinitely.
    pub fn wait(path: &Path) -> io::Result<Self> {
        let file = open_lock(path)?;
        loop {
            match flock(&file, FlockOperation::LockExclusive) {
                Ok(()) => return Ok(Self(file)),
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
    }

    /// Returns whether `path` still refers to the locked file.
    ///
    /// The previous holder may have unlinked the file between our open and our flock. Callers that delete their lock
    /// files must retry until this returns true.
    pub fn is_at(&self, path: &Path) -> io::Result<bool> {
        let (locked, current) = (self.0.metadata()?, fs::metadata(path));
        match current {
            Ok(current) => Ok((current.dev(), current.ino()) == (locked.dev(), locked.ino())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Returns whether any process holds the lock. A missing file counts as unlocked.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be opened or tested. The state of the lock is then unknown.
    pub fn is_held(path: &Path) -> io::Result<bool> {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(e) => return Err(e),
        };
        loop {
            match flock(&file, FlockOperation::NonBlockingLockShared) {
                Ok(()) => return Ok(false),
                Err(rustix::io::Errno::WOULDBLOCK) => return Ok(true),
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
    }
}

fn open_lock(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;
    use stead_core::format::Plain;

    #[test]
    fn writes_are_atomic_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.json");
        assert_eq!(read_json::<Plain<u8>>(&path).unwrap(), None);
        for durability in [Durability::Durable, Durability::Volatile] {
            write_json(&path, &Plain([1, 2]), durability).unwrap();
            assert_eq!(read_json::<Plain<Vec<u8>>>(&path).unwrap(), Some(Plain(vec![1, 2])));
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        write_via(dir.path(), &path, b"{", 0o444, Durability::Volatile).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o444);
        assert_eq!(read_json::<Plain<u8>>(&path).unwrap_err().kind(), io::ErrorKind::InvalidData);
        // No write leaves a temporary file behind, not even a failed one.
        assert!(write(&dir.path().join("no/such/file"), b"", Durability::Durable).is_err());
        fs::create_dir(dir.path().join("taken")).unwrap();
        assert!(write(&dir.path().join("taken"), b"", Durability::Durable).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn copy_sparse_preserves_holes() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
        let file = File::create(&from).unwrap();
        file.set_len(9 << 20).unwrap();
        file.write_all_at(b"one", 1 << 20).unwrap();
        file.write_all_at(b"two", 5 << 20).unwrap();
        copy_sparse(&from, &to).unwrap();
        assert!(fs::read(&from).unwrap() == fs::read(&to).unwrap());
        assert!(fs::metadata(&to).unwrap().blocks() * 512 < 1 << 20, "the copy is not sparse");
        assert_eq!(copy_sparse(&from, &to).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    }

    #[test]
    fn lock_is_exclusive_and_observable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        assert!(!Lock::is_held(&path).unwrap());
        let held = Lock::take(&path, Duration::ZERO).unwrap().unwrap();
        assert!(Lock::is_held(&path).unwrap());
        assert!(Lock::take(&path, Duration::from_millis(20)).unwrap().is_none());
        assert!(held.is_at(&path).unwrap());
        fs::remove_file(&path).unwrap();
        assert!(!held.is_at(&path).unwrap());
        let next = Lock::take(&path, Duration::ZERO).unwrap().unwrap();
        assert!(next.is_at(&path).unwrap() && !held.is_at(&path).unwrap());
        drop((held, next));
        assert!(!Lock::is_held(&path).unwrap());
        drop(Lock::wait(&path).unwrap());
    }

    /// Uses a symlink loop to make open fail, because file permissions do not stop root.
    #[test]
    fn a_lock_that_cannot_be_read_is_not_free() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        std::os::unix::fs::symlink(&path, &path).unwrap();
        let error = Lock::is_held(&path).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::LOOP.raw_os_error()));
    }

    #[test]
    fn tail_returns_last_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, "0123456789").unwrap();
        assert_eq!(tail(&path, 3), "789");
        assert_eq!(tail(&path, 30), "0123456789");
        assert_eq!(tail(&dir.path().join("no"), 3), "");
    }
}
