//! Blobs that are being downloaded. Their data survives a kill, so that the next download can resume.

use crate::{
    digest::HashWriter,
    error::{IoContext, Result},
    store::Store,
};
use std::{
    fs,
    fs::{File, Permissions},
    io,
    io::{BufReader, Write},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
};
use stead_core::Digest;
use stead_spec::Artifact;

/// The start of a blob, with the hash of its contents so far.
pub(crate) struct Partial<'a> {
    store: &'a Store,
    blob: &'a Artifact,
    path: PathBuf,
    file: File,
    hash: HashWriter<io::Sink>,
}

impl Store {
    pub(super) fn partial_dir(&self) -> Result<PathBuf> {
        let dir = self.dir.join("partial");
        stead_files::private_dir(&dir).at("create", &dir)?;
        Ok(dir)
    }

    /// Takes the lock that lets only one process download a blob.
    pub(crate) fn lock_download(&self, digest: &Digest) -> Result<File> {
        self.lock(&format!("download-{}", digest.hex()))
    }

    /// Returns the number of bytes of a blob that earlier downloads have stored.
    pub(crate) fn partial_length(&self, digest: &Digest) -> u64 {
        fs::metadata(self.dir.join("partial").join(digest.hex())).map_or(0, |meta| meta.len())
    }

    /// Returns the file in which a download is kept until it is complete.
    pub(crate) fn partial_path(&self, digest: &Digest) -> Result<PathBuf> {
        Ok(self.partial_dir()?.join(digest.hex()))
    }

    /// Opens or creates the partial download of a blob. The caller must hold [`Store::lock_download`].
    pub(crate) fn partial<'a>(&'a self, blob: &'a Artifact) -> Result<Partial<'a>> {
        let path = self.partial_path(&blob.digest)?;
        // A kill during `commit` can leave the file read-only.
        let _ = fs::set_permissions(&path, Permissions::from_mode(0o600));
        let file = File::options().read(true).append(true).create(true).open(&path).at("open", &path)?;
        let mut hash = HashWriter::new(io::sink());
        let length =
            io::copy(&mut BufReader::with_capacity(256 << 10, &file), &mut hash).at("read", &path)?;
        let mut partial = Partial { store: self, blob, path, file, hash };
        if length > blob.size.0 {
            partial.clear()?;
        }
        Ok(partial)
    }
}

impl Partial<'_> {
    pub fn length(&self) -> u64 {
        self.hash.length()
    }

    pub fn append(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all(bytes).at("write", &self.path)?;
        self.hash.write_all(bytes).at("hash", &self.path)
    }

    pub fn clear(&mut self) -> Result<()> {
        self.hash = HashWriter::new(io::sink());
        self.file.set_len(0).at("truncate", &self.path)
    }

    /// Moves the file into the store if it has the blob's size and digest, and otherwise deletes it. Returns whether
    /// the blob was stored.
    pub fn commit(self) -> Result<bool> {
        let (_, found, length) = self.hash.finish();
        if found != self.blob.digest || length != self.blob.size.0 {
            return fs::remove_file(&self.path).at("remove", &self.path).map(|()| false);
        }
        self.store.install(&self.path, &found).map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn partial_data_is_resumed_until_gc_removes_it() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let blob = Artifact { digest: crate::digest::of_bytes(b"abcd"), size: stead_core::Bytes(4) };
        store.partial(&blob).unwrap().append(b"ab").unwrap();
        assert_eq!(store.gc(&BTreeSet::new()).unwrap().freed.0, 2);
        store.partial(&blob).unwrap().append(b"ab").unwrap();
        let mut partial = store.partial(&blob).unwrap();
        partial.append(b"cd").unwrap();
        assert!(partial.commit().unwrap() && store.is_intact(&blob));
    }

    #[test]
    fn damaged_blob_of_the_same_size_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let path = store.blob(&store.put(b"abcd").unwrap().digest);
        let damage = || {
            fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
            fs::write(&path, b"abXd").unwrap();
        };
        damage();
        store.put(b"abcd").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"abcd");
        damage();
        fs::write(dir.path().join("new"), b"abcd").unwrap();
        store.adopt(&dir.path().join("new")).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"abcd");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o555);
    }
}
