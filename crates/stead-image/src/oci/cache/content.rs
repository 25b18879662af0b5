//! Finds manifests and blobs in the cache directory, and downloads those that are missing. All functions block.

use super::{CacheError, CacheSettings};
use crate::{
    digest,
    oci::{
        MAX_JSON_BYTES,
        registry::{Proxies, Registry, RegistryError},
    },
};
use bytes::Bytes;
use std::{
    fs::{self, File, TryLockError},
    io::{self, Seek as _, Write as _},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};
use stead_core::{Digest, HttpUrl};

/// How long a registry may take to resolve a tag that the cache already knows. containerd waits 30 s for a response.
const REVALIDATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval for checking whether a download has grown.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(20);
const CHUNK_BYTES: usize = 256 << 10;

type Result<T> = std::result::Result<T, CacheError>;

/// A repository in one of the cached registries.
#[derive(Clone)]
pub(super) struct Repository {
    pub settings: Arc<CacheSettings>,
    pub registry: String,
    pub path: String,
}

impl Repository {
    fn file(&self, part: &str, digest: &Digest) -> PathBuf {
        self.settings.dir.join(part).join(digest.hex())
    }

    /// Runs `request` on the mirrors and then on the registry, until one of them has the content.
    fn upstream<T>(&self, mut request: impl FnMut(&mut Registry) -> Result<T>) -> Result<T> {
        let settings = &self.settings;
        let spec = settings.registries.get(&self.registry).ok_or(CacheError::NotFound)?;
        let proxy = settings.proxy.clone().unwrap_or_default();
        let text = |url: &Option<HttpUrl>| url.as_ref().map(HttpUrl::reveal).unwrap_or_default();
        let proxies = Proxies {
            http: text(&proxy.http),
            https: text(&proxy.https),
            exceptions: proxy.no_proxy.join(","),
        };
        let mut failure = CacheError::NotFound;
        for (at, endpoint) in spec.endpoints().enumerate() {
            let namespace = (at < spec.mirrors.len()).then_some(self.registry.as_str());
            let login = settings.credentials.get(&endpoint.url.authority());
            match request(&mut Registry::for_endpoint(
                endpoint,
                &self.path,
                namespace,
                login,
                proxies.clone(),
            )?) {
                Ok(found) => return Ok(found),
                Err(CacheError::NotFound) => {}
                // Prefer an outage to other errors, because the unreachable endpoint may have the content.
                Err(_) if is_outage(&failure) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Returns the digest of a tag. During an outage of the registry, returns the last known digest.
    pub fn resolve(&self, tag: &str) -> Result<Digest> {
        let name = digest::of_bytes(format!("{}/{}:{tag}", self.registry, self.path).as_bytes());
        let file = self.file("tags", &name);
        let known = fs::read_to_string(&file).ok().and_then(|text| text.parse::<Digest>().ok());
        let (sender, answer) = mpsc::channel();
        let (me, tag) = (self.clone(), tag.to_owned());
        thread::Builder::new().spawn(move || {
            let current = me.upstream(|registry| match registry.tag_digest(&tag)? {
                Some(digest) => Ok(digest),
                None => me.download_manifest(registry, &tag, None).map(|bytes| digest::of_bytes(&bytes)),
            });
            let stored =
                current.and_then(|digest| Ok(store(&file, digest.as_str().as_bytes()).map(|()| digest)?));
            let _ = sender.send(stored);
        })?;
        let Some(known) = known else { return answer.recv().map_err(io::Error::other)? };
        match answer.recv_timeout(REVALIDATION_TIMEOUT) {
            Ok(Err(error)) if is_outage(&error) => Ok(known),
            Ok(current) => current,
            Err(_) => Ok(known),
        }
    }

    pub fn manifest(&self, digest: &Digest) -> Result<Vec<u8>> {
        match stead_files::input::read(&self.file("blobs", digest), MAX_JSON_BYTES) {
            Ok(bytes) if digest::of_bytes(&bytes) == *digest => Ok(bytes),
            _ => self.upstream(|registry| self.download_manifest(registry, digest.as_str(), Some(digest))),
        }
    }

    fn download_manifest(
        &self,
        registry: &mut Registry,
        name: &str,
        expected: Option<&Digest>,
    ) -> Result<Vec<u8>> {
        let (bytes, _) = registry.manifest(name)?.ok_or(CacheError::NotFound)?;
        let found = digest::of_bytes(&bytes);
        if let Some(expected) = expected.filter(|expected| **expected != found) {
            return Err(CacheError::Corrupt(expected.clone()));
        }
        store(&self.file("blobs", &found), &bytes)?;
        Ok(bytes)
    }

    /// Returns the size of a blob, if the cache has all of it.
    pub fn blob_size(&self, digest: &Digest) -> Option<u64> {
        Some(self.file("blobs", digest).metadata().ok()?.len())
    }

    /// Passes a blob to `send` in chunks, until `send` returns false.
    ///
    /// A missing blob is downloaded once, by a thread of its own. Every request follows the growing file, so a slow
    /// node delays no other, and no node times out while it waits for a large layer.
    pub fn stream_blob(&self, digest: &Digest, mut send: impl FnMut(Bytes) -> bool) -> Result<()> {
        let (mut offset, mut buffer) = (0, vec![0; CHUNK_BYTES]);
        let mut download: Option<JoinHandle<Result<()>>> = None;
        loop {
            let complete = File::open(self.file("blobs", digest)).ok();
            let is_complete = complete.is_some();
            if let Some(file) = complete.or_else(|| File::open(self.file("partial", digest)).ok()) {
                while let count @ 1.. = file.read_at(&mut buffer, offset)? {
                    if !send(Bytes::copy_from_slice(&buffer[..count])) {
                        return Ok(());
                    }
                    offset += count as u64;
                }
            }
            if is_complete {
                return Ok(());
            }
            if let Some(finished) = download.take_if(|thread| thread.is_finished()) {
                finished.join().map_err(|_| io::Error::other("the download thread panicked"))??;
                continue;
            }
            if download.is_none()
                && let Some(file) = lock(&self.file("partial", digest))?
            {
                let (me, digest) = (self.clone(), digest.clone());
                download = Some(thread::Builder::new().spawn(move || me.download_blob(&digest, file))?);
            }
            thread::sleep(FOLLOW_INTERVAL);
        }
    }

    /// Completes the locked partial file, and moves it to `blobs`.
    fn download_blob(&self, digest: &Digest, mut file: File) -> Result<()> {
        let (partial, complete) = (self.file("partial", digest), self.file("blobs", digest));
        if complete.exists() {
            return Ok(fs::remove_file(&partial)?);
        }
        let downloaded = self.upstream(|registry| {
            let mut download = registry.blob(digest, file.metadata()?.len())?.ok_or(CacheError::NotFound)?;
            file.set_len(download.offset)?;
            while let Some(chunk) = registry.chunk(&mut download)? {
                file.write_all(&chunk)?;
            }
            file.rewind()?;
            if digest::of_reader(&file)?.0 != *digest {
                file.set_len(0)?;
                return Err(CacheError::Corrupt(digest.clone()));
            }
            Ok(file.sync_all()?)
        });
        // `clear` may have deleted the file, and the path may now belong to another download.
        if is_at(&file, &partial) {
            match &downloaded {
                Ok(()) => create_parent(&complete).and_then(|()| fs::rename(&partial, &complete))?,
                // The next request resumes the download.
                Err(error) if is_outage(error) && file.metadata()?.len() > 0 => {}
                Err(_) => fs::remove_file(&partial)?,
            }
        }
        downloaded
    }
}

/// Returns whether the registry is unreachable, overloaded or rate-limited, as opposed to refusing the request.
fn is_outage(error: &CacheError) -> bool {
    matches!(error, CacheError::Registry(error) if RegistryError::is_transient(error))
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), stead_files::private_dir)
}

/// Writes a small file atomically. Several processes may do so at once.
fn store(path: &Path, content: &[u8]) -> io::Result<()> {
    create_parent(path)?;
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(content)?;
    file.persist(path).map(drop).map_err(|e| e.error)
}

/// Opens and locks a partial file. Returns `None` if another download has it.
fn lock(path: &Path) -> io::Result<Option<File>> {
    create_parent(path)?;
    let file = File::options().read(true).append(true).create(true).open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(is_at(&file, path).then_some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(e)) => Err(e),
    }
}

fn is_at(file: &File, path: &Path) -> bool {
    file.metadata().ok().zip(path.metadata().ok()).is_some_and(|(open, named)| open.ino() == named.ino())
}
