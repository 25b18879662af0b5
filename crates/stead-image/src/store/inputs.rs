//! Hashes the files and directory trees that a build depends on, skipping files that stat(2) shows to be unchanged.
//!
//! A cached digest is reused only if device, inode, size, mtime and ctime all match. Digests of recently modified files
//! are not cached, because a second change within the timestamp granularity would go unnoticed.

use crate::{
    digest,
    digest::Key,
    error::{ImageError, IoContext, Result},
    store,
    store::Store,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};
use stead_core::Digest;

/// Longer than the timestamp granularity of any common filesystem (2 s on FAT).
const TIMESTAMP_GRANULARITY: Duration = Duration::from_secs(3);

/// The stat(2) fields that identify a version of a file. They include ctime, because users cannot reset it to an
/// earlier value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp(u64, u64, u64, i64, i64, i64, i64);

impl Stamp {
    fn from_metadata(m: &fs::Metadata) -> Self {
        Self(m.dev(), m.ino(), m.size(), m.mtime(), m.mtime_nsec(), m.ctime(), m.ctime_nsec())
    }
    fn settled(&self, now: SystemTime) -> bool {
        let newest = self.3.max(self.5);
        let then = SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(newest).unwrap_or(0));
        now.duration_since(then).is_ok_and(|age| age > TIMESTAMP_GRANULARITY)
    }
}

/// A cache of file digests for one set of build inputs.
#[derive(Debug)]
pub struct Inputs {
    file: PathBuf,
    tmp: PathBuf,
    cached: BTreeMap<PathBuf, (Stamp, Digest)>,
    seen: BTreeMap<PathBuf, (Stamp, Digest)>,
    hashed: u64,
}

impl Inputs {
    /// Loads the digests stored under `label`.
    pub fn open(store: &Store, label: &str) -> Self {
        let name = digest::of_bytes(label.as_bytes());
        let file = store.dir().join("stat").join(format!("{}.json", name.hex()));
        let known = store::read_small(&file)
            .ok()
            .and_then(|json| serde_json::from_str(&json).ok())
            .unwrap_or_default();
        Self { file, tmp: store.dir().join("tmp"), cached: known, seen: BTreeMap::new(), hashed: 0 }
    }

    /// Returns the digest of a regular file's contents.
    pub fn file(&mut self, path: &Path) -> Result<Digest> {
        let meta = fs::metadata(path).at("stat", path)?;
        // A device or pipe may never reach EOF, and the build could not read it a second time.
        if !meta.is_file() {
            return Err(ImageError::input(path.display().to_string(), "not a regular file"));
        }
        self.contents(path, &meta)
    }

    fn contents(&mut self, path: &Path, meta: &fs::Metadata) -> Result<Digest> {
        let stamp = Stamp::from_metadata(meta);
        if let Some((known, digest)) = self.cached.get(path)
            && *known == stamp
        {
            let digest = digest.clone();
            self.seen.insert(path.to_owned(), (stamp, digest.clone()));
            return Ok(digest);
        }
        let now = SystemTime::now();
        let (digest, _) = digest::of_file(path)?;
        self.hashed += 1;
        if stamp.settled(now) {
            self.seen.insert(path.to_owned(), (stamp, digest.clone()));
        }
        Ok(digest)
    }

    /// Returns the digest of a directory tree. It covers names, file types, modes, symlink targets, contents and file
    /// capabilities, and owners if `keep_owners` is set.
    pub fn tree(&mut self, root: &Path, keep_owners: bool) -> Result<Digest> {
        let mut key = Key::new("tree-1");
        self.descend(root, Path::new(""), keep_owners, &mut key)?;
        Ok(key.digest())
    }

    fn descend(&mut self, root: &Path, relative: &Path, keep_owners: bool, key: &mut Key) -> Result<()> {
        let path = root.join(relative);
        let top = relative.as_os_str().is_empty();
        let meta = if top { fs::metadata(&path) } else { fs::symlink_metadata(&path) };
        let meta = meta.at("stat", &path)?;
        key.part(relative.as_os_str().as_bytes()).number(meta.mode().into());
        if keep_owners {
            key.number(meta.uid().into()).number(meta.gid().into());
        }
        let kind = meta.file_type();
        if kind.is_dir() {
            let mut names = Vec::new();
            for child in fs::read_dir(&path).at("list", &path)? {
                names.push(child.at("list", &path)?.file_name());
            }
            names.sort();
            key.number(names.len() as u64);
            for name in names {
                self.descend(root, &relative.join(name), keep_owners, key)?;
            }
        } else if kind.is_symlink() {
            key.part(fs::read_link(&path).at("read", &path)?.as_os_str().as_bytes());
        } else if kind.is_file() {
            key.text(self.contents(&path, &meta)?.as_str());
            let mut value = [0; 256];
            if let Ok(n) = rustix::fs::getxattr(&path, "security.capability", &mut value) {
                key.part(&value[..n]);
            }
        } else {
            let reason = "device nodes, named pipes and sockets are not allowed in an overlay";
            return Err(ImageError::input(path.display().to_string(), reason));
        }
        Ok(())
    }

    /// Returns the digest of `path`, which may be a file or a directory.
    pub fn any(&mut self, path: &Path, keep_owners: bool) -> Result<Digest> {
        if fs::metadata(path).at("stat", path)?.is_dir() {
            self.tree(path, keep_owners)
        } else {
            self.file(path)
        }
    }

    /// Returns the number of files that had to be read because of a cache miss.
    #[cfg(test)]
    pub fn hashed(&self) -> u64 {
        self.hashed
    }

    /// Saves the digests. Errors are ignored, since a lost cache only costs time.
    pub fn save(self) {
        if self.seen == self.cached {
            return;
        }
        if let Ok(json) = serde_json::to_vec(&self.seen) {
            let _ = store::write_atomically(&self.tmp, &self.file, &json, 0o600);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        fs::{File, FileTimes},
        os::unix::fs::PermissionsExt,
    };

    /// Sets a file's mtime to an hour ago.
    fn age(path: &Path) {
        let old = SystemTime::now() - Duration::from_secs(3600);
        File::open(path).unwrap().set_times(FileTimes::new().set_modified(old)).unwrap();
    }

    #[test]
    fn detects_every_kind_of_change() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("store")).unwrap();
        let tree = dir.path().join("t");
        fs::create_dir_all(tree.join("sub")).unwrap();
        fs::write(tree.join("sub/a"), "1").unwrap();
        let digest = || Inputs::open(&store, "x").tree(&tree, false).unwrap();
        let mut last = digest();
        assert_eq!(last, digest());
        let changes: [&dyn Fn(); 5] = [
            &|| fs::write(tree.join("sub/a"), "2").unwrap(),
            &|| fs::set_permissions(tree.join("sub/a"), fs::Permissions::from_mode(0o755)).unwrap(),
            &|| std::os::unix::fs::symlink("sub/a", tree.join("l")).unwrap(),
            &|| fs::rename(tree.join("sub/a"), tree.join("b")).unwrap(),
            &|| fs::create_dir(tree.join("empty")).unwrap(),
        ];
        for (n, change) in changes.iter().enumerate() {
            change();
            let now = digest();
            assert_ne!(now, last, "change {n} was not detected");
            last = now;
        }
    }

    /// The ctime reveals a rewrite that preserves the size and the mtime.
    #[test]
    fn a_forged_modification_time_does_not_hide_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("store")).unwrap();
        let path = dir.path().join("f");
        fs::write(&path, "one").unwrap();
        age(&path);
        let digest = || {
            let mut inputs = Inputs::open(&store, "x");
            let d = inputs.file(&path).unwrap();
            inputs.save();
            d
        };
        let first = digest();
        fs::write(&path, "two").unwrap();
        age(&path);
        assert_ne!(digest(), first);
    }

    #[test]
    fn only_old_files_use_the_cached_digest() {
        let now = SystemTime::now();
        let secs = now.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() as i64;
        assert!(!Stamp(0, 0, 0, secs, 0, secs, 0).settled(now));
        assert!(!Stamp(0, 0, 0, secs - 100, 0, secs, 0).settled(now), "a recent ctime must prevent caching");
        assert!(Stamp(0, 0, 0, secs - 100, 0, secs - 100, 0).settled(now));
        // The crate's Cargo.toml is old enough to be cached.
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
        let read = || {
            let mut inputs = Inputs::open(&store, "x");
            inputs.file(&path).unwrap();
            let hashed = inputs.hashed();
            inputs.save();
            hashed
        };
        assert_eq!((read(), read()), (1, 0));
    }
}
