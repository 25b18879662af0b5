//! The content-addressed image store: blobs by digest, image names, and a cache of build steps.
//!
//! ```text
//! DIR/blobs/sha256/<hex>    artifacts and manifests, read-only
//! DIR/images/<name>         digest of the image's manifest
//! DIR/roots/<name>          cache keys of the image's last build, which gc keeps
//! DIR/cache/<hex>.json      result of a build step, by the hash of its inputs
//! DIR/stat/<hex>.json       digests of source files, by their stat(2) data
//! DIR/kernels/              kernel sources and interrupted kernel builds
//! DIR/work/<hex>/           binaries of Kubernetes checkouts and of interrupted release downloads
//! DIR/partial/<hex>         interrupted downloads, which the next pull resumes
//! DIR/tmp/<random>/         scratch directories, each locked by its owner
//! DIR/lock                  shared by builds and transfers, exclusive for gc
//! DIR/locks/<key>           serializes builds of the same result
//! DIR/private               marks a store whose files are private unless they are shared; see `access`
//! ```
//!
//! A blob is written under `tmp` or `partial`, synced and then renamed, so the store never contains a partial blob.

pub(crate) mod access;
pub(crate) mod inputs;
pub(crate) mod partial;
pub mod space;
pub(crate) mod steps;

use crate::{
    digest,
    digest::HashWriter,
    error::{ImageError, IoContext, Result},
};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::BTreeSet,
    fs,
    fs::File,
    io,
    io::Read,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};
use stead_core::{
    Architecture, Bytes, Digest, ImageName,
    format::{self, FormatError},
};
use stead_os::mountinfo;
use stead_spec::{Artifact, Manifest};

/// Size limit for a manifest, name file or cache entry. A typical manifest lists a few hundred packages.
const MAX_JSON_BYTES: u64 = 16 << 20;
/// Age at which a temporary file counts as abandoned. A running process renames its temporary files within
/// milliseconds.
const STALE_FILE: std::time::Duration = std::time::Duration::from_secs(3600);

/// Names that stand for these builds, even after they have been rebuilt.
pub type Pins = std::sync::Arc<std::collections::BTreeMap<ImageName, Digest>>;

/// A handle to an image store.
#[derive(Debug, Clone)]
pub struct Store {
    dir: PathBuf,
    pins: Pins,
}

/// An image in the output of [`Store::list`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ImageSummary {
    pub name: ImageName,
    /// Digest of the manifest.
    pub digest: Digest,
    pub manifest: Manifest,
    /// Total size of the image's distinct artifacts.
    pub size: Bytes,
}

/// The result of a garbage collection.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct GcReport {
    /// Number of blobs removed.
    pub blobs: u64,
    /// Disk space freed.
    pub freed: Bytes,
    /// Number of cache entries removed.
    pub cache_entries: u64,
    /// Number of blobs kept.
    pub kept: u64,
}

/// The result of [`Store::verify`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct VerifyReport {
    /// Digest of the manifest.
    pub digest: Digest,
    /// Number of artifacts that match their digest.
    pub good: u64,
    /// A message for each missing or corrupt artifact.
    pub bad: Vec<String>,
}

impl Store {
    /// The store's subdirectories.
    pub(crate) const SUBDIRS: [&str; 7] =
        ["blobs/sha256", "images", "roots", "cache", "stat", "tmp", "locks"];

    /// Opens the store in `dir`, creating it if necessary. Also removes scratch directories left by killed builds.
    pub fn open(dir: &Path) -> Result<Self> {
        let dir = std::path::absolute(dir).at("resolve", dir)?;
        let store = Self { dir, pins: Pins::default() };
        // `locks` is created last, so all subdirectories exist if it does.
        if !store.dir.join("locks").is_dir() {
            store.create_dirs()?;
        }
        store.sweep()?;
        Ok(store)
    }

    pub(crate) fn with_pins(self, pins: &Pins) -> Self {
        Self { pins: Pins::clone(pins), ..self }
    }

    /// Returns the blob directory. Each file in it is named by its hexadecimal digest.
    pub fn blob_dir(&self) -> PathBuf {
        self.dir.join("blobs/sha256")
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the blob with this digest.
    pub fn blob(&self, digest: &Digest) -> PathBuf {
        self.dir.join("blobs/sha256").join(digest.hex())
    }

    fn name_file(&self, name: &ImageName) -> PathBuf {
        self.dir.join("images").join(name.as_str())
    }

    /// Returns the digest and contents of an image's manifest.
    ///
    /// # Errors
    /// Returns [`ImageError::NoImage`] if no image has this name, or if it is private to another user.
    pub fn manifest(&self, name: &ImageName) -> Result<(Digest, Manifest)> {
        let path = self.name_file(name);
        let text = match read_small(&path) {
            Err(ImageError::Io { source, .. })
                if matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) =>
            {
                return Err(ImageError::NoImage { name: name.clone() });
            }
            other => other?,
        };
        if let Some(digest) = self.pins.get(name) {
            return Ok((digest.clone(), self.manifest_of(digest)?));
        }
        let digest: Digest = text.trim().parse().map_err(|reason| ImageError::Corrupt {
            detail: format!("{}: {reason}; build the image again", path.display()),
        })?;
        let manifest = self.manifest_of(&digest)?;
        Ok((digest, manifest))
    }

    /// Like [`Self::manifest`], for an image that is about to be run.
    ///
    /// # Errors
    /// Returns [`ImageError::Architecture`] if the image is not built for `expected`.
    pub fn manifest_for(&self, name: &ImageName, expected: Architecture) -> Result<(Digest, Manifest)> {
        let (digest, manifest) = self.manifest(name)?;
        if manifest.architecture != expected.name() {
            let found = manifest.architecture.escape_debug().to_string();
            return Err(ImageError::Architecture { name: name.clone(), found, expected });
        }
        Ok((digest, manifest))
    }

    /// Like [`Self::manifest_for`], for an image that runs on this host.
    pub fn native_manifest(&self, name: &ImageName) -> Result<(Digest, Manifest)> {
        self.manifest_for(name, Architecture::HOST)
    }

    /// Returns the manifest with this digest. A manifest stays available after the image's name has moved to a newer
    /// build, until [`Store::gc`] removes the manifest.
    pub fn manifest_of(&self, digest: &Digest) -> Result<Manifest> {
        let json = read_small(&self.blob(digest))?;
        let corrupt =
            |reason: &str| ImageError::Corrupt { detail: format!("manifest {} {reason}", digest.short()) };
        if digest::of_bytes(json.as_bytes()) != *digest {
            return Err(corrupt("does not match its digest"));
        }
        format::decode(&json).map_err(|error| match error {
            FormatError::Newer(source) => ImageError::Newer { image: digest.clone(), source },
            FormatError::Invalid { detail, .. } => corrupt(&format!("cannot be parsed: {detail}")),
        })
    }

    /// Copies an image from another store, given its manifest digest. Blobs that this store already has are skipped.
    pub fn import_from(&self, from: &Self, image: &Digest) -> Result<()> {
        let _shared = self.lock_shared()?;
        let scratch = self.scratch()?;
        let copy = |digest: &Digest| match self.blob(digest).exists() {
            true => Ok(()),
            false => self.copy_in(&from.blob(digest), &scratch).map(drop),
        };
        let manifest = self.manifest_of(image).or_else(|_| from.manifest_of(image))?;
        artifacts(&manifest).iter().try_for_each(|(_, artifact)| copy(&artifact.digest))?;
        manifest.boot.iter().try_for_each(|boot| self.make_executable(&boot.stead_node.digest))?;
        // Copy the manifest last, so that its presence implies that all blobs are present.
        copy(image)
    }

    /// Sets the execute bit on a blob. Only `stead-node` is run from the store.
    pub(crate) fn make_executable(&self, digest: &Digest) -> Result<()> {
        let path = self.blob(digest);
        if self.blob_mode(digest) == access::PROGRAM {
            return Ok(());
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(access::PROGRAM)).at("make executable", &path)
    }

    /// Points `name` at an image in this store, replacing any previous target.
    pub fn tag(&self, name: &ImageName, image: &Digest) -> Result<()> {
        self.manifest_of(image)?;
        let pointer = format!("{image}\n");
        write_if_changed(&self.dir.join("tmp"), &self.name_file(name), pointer.as_bytes())
    }

    /// Returns the digest that a name points to, even if that manifest is damaged.
    pub(crate) fn target(&self, name: &ImageName) -> Option<Digest> {
        read_small(&self.name_file(name)).ok()?.trim().parse().ok()
    }

    /// Lets gc remove the cached steps of the last build of an image.
    pub(crate) fn forget_build(&self, name: &ImageName) {
        let _ = fs::remove_file(self.dir.join("roots").join(name.as_str()));
    }

    /// Returns the images that a newer Stead built, each with the error from reading it. [`Store::list`] omits these
    /// images.
    pub fn newer_images(&self) -> Result<Vec<(ImageName, ImageError)>> {
        let newer = |name: ImageName| match self.manifest(&name) {
            Err(error @ ImageError::Newer { .. }) => Some((name, error)),
            _ => None,
        };
        Ok(self.image_names()?.into_iter().filter_map(newer).collect())
    }

    /// Returns all images, sorted by name, except those that a newer Stead built. Fails if a manifest is corrupt.
    pub fn list(&self) -> Result<Vec<ImageSummary>> {
        let mut images = Vec::new();
        for (name, summary) in self.summaries()? {
            match summary {
                Ok(summary) => images.push(summary),
                Err(ImageError::Newer { .. }) => {}
                Err(source) => return Err(ImageError::UnreadableImage { name, source: Box::new(source) }),
            }
        }
        Ok(images)
    }

    /// Returns every image name in order, with its summary or the error from reading its manifest.
    pub fn summaries(&self) -> Result<Vec<(ImageName, Result<ImageSummary>)>> {
        let summarize = |name: &ImageName| -> Result<ImageSummary> {
            let (digest, manifest) = self.manifest(name)?;
            let blobs: BTreeSet<_> =
                artifacts(&manifest).into_iter().map(|(_, a)| (a.digest, a.size.0)).collect();
            let size = Bytes(blobs.iter().map(|(_, size)| size).sum());
            Ok(ImageSummary { name: name.clone(), digest, manifest, size })
        };
        let all = self.image_names()?.into_iter().map(|name| (name.clone(), summarize(&name)));
        // Skip images that were removed after the directory was listed.
        Ok(all.filter(|(_, summary)| !matches!(summary, Err(ImageError::NoImage { .. }))).collect())
    }

    fn image_names(&self) -> Result<Vec<ImageName>> {
        let mut names: Vec<ImageName> =
            self.entries("images")?.iter().filter_map(|n| n.parse().ok()).collect();
        names.sort();
        Ok(names)
    }

    /// Returns the sorted file names in a subdirectory of the store.
    fn entries(&self, sub: &str) -> Result<Vec<String>> {
        let dir = self.dir.join(sub);
        let mut out = Vec::new();
        for entry in fs::read_dir(&dir).at("list", &dir)? {
            if let Ok(name) = entry.at("list", &dir)?.file_name().into_string() {
                out.push(name);
            }
        }
        out.sort();
        Ok(out)
    }

    /// Removes an image's name. Its blobs stay until [`Store::gc`] runs.
    pub fn remove(&self, name: &ImageName) -> Result<()> {
        let path = self.name_file(name);
        match fs::remove_file(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return Err(ImageError::NoImage { name: name.clone() });
            }
            other => other.at("remove", &path)?,
        }
        self.forget_build(name);
        Ok(())
    }

    /// Returns whether a build is running, in which case [`Store::gc`] would block.
    pub fn is_building(&self) -> Result<bool> {
        let path = self.dir.join("lock");
        let lock = File::options().create(true).truncate(false).write(true).open(&path).at("open", &path)?;
        Ok(flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err())
    }

    /// Removes unreferenced blobs, cache entries and partial downloads, after waiting for running builds and transfers.
    ///
    /// A blob is kept if it belongs to a named image, or to a cache entry from an image's last build. It is also kept
    /// if it is in `keep`, which lists the layers, kernels and manifests that clusters use.
    ///
    /// # Errors
    /// Fails with [`ImageError::Newer`] if a newer Stead built one of the images, because the blobs of that image
    /// cannot be determined. Nothing is removed in that case.
    pub fn gc(&self, keep: &BTreeSet<Digest>) -> Result<GcReport> {
        self.collect(keep, true)
    }

    /// Returns what [`Store::gc`] would remove.
    pub fn garbage(&self, keep: &BTreeSet<Digest>) -> Result<GcReport> {
        self.collect(keep, false)
    }

    fn collect(&self, keep: &BTreeSet<Digest>, removes: bool) -> Result<GcReport> {
        let remove = |path: &Path| if removes { fs::remove_file(path).at("remove", path) } else { Ok(()) };
        let _exclusive = self.lock_file(&self.dir.join("lock"), FlockOperation::LockExclusive)?;
        if let Some((_, error)) = self.newer_images()?.pop() {
            return Err(error);
        }
        let mut blobs = BTreeSet::new();
        let mut keys = BTreeSet::new();
        for image in self.list()? {
            blobs.extend(artifacts(&image.manifest).into_iter().map(|(_, a)| a.digest.hex().to_owned()));
            blobs.extend(self.supplied_for(&image.manifest).iter().map(|digest| digest.hex().to_owned()));
            let roots = self.dir.join("roots").join(image.name.as_str());
            keys.extend(read_small(&roots).unwrap_or_default().lines().map(str::to_owned));
            blobs.insert(image.digest.hex().to_owned());
        }
        for digest in keep {
            blobs.insert(digest.hex().to_owned());
            // A manifest in use keeps its blobs, even if no image name points to it.
            match self.manifest_of(digest) {
                Ok(manifest) => {
                    blobs.extend(artifacts(&manifest).into_iter().map(|(_, a)| a.digest.hex().to_owned()));
                    blobs.extend(self.supplied_for(&manifest).iter().map(|digest| digest.hex().to_owned()));
                }
                Err(error @ ImageError::Newer { .. }) => return Err(error),
                // The digest refers to a layer or a kernel, not to a manifest.
                Err(_) => {}
            }
        }
        let mut report = GcReport::default();
        for name in self.entries("cache")? {
            let path = self.dir.join("cache").join(&name);
            let entry: Option<CacheFile> =
                read_small(&path).ok().and_then(|json| serde_json::from_str(&json).ok());
            let used = keys.contains(name.trim_end_matches(".json"));
            match entry {
                Some(entry) if used => blobs.extend(entry.blobs.iter().map(|d| d.hex().to_owned())),
                Some(entry)
                    if !entry.blobs.is_empty() && entry.blobs.iter().all(|d| blobs.contains(d.hex())) => {}
                _ => {
                    remove(&path)?;
                    report.cache_entries += 1;
                }
            }
        }
        for name in self.entries("blobs/sha256")? {
            let path = self.dir.join("blobs/sha256").join(&name);
            if blobs.contains(&name) {
                report.kept += 1;
                continue;
            }
            // A host whose kernel lacks zstd mounts this uncompressed copy of a layer.
            if name.strip_suffix(".plain").is_some_and(|layer| blobs.contains(layer)) {
                continue;
            }
            report.freed.0 += fs::symlink_metadata(&path).map_or(0, |m| m.len());
            remove(&path)?;
            report.blobs += 1;
        }
        let work = Some(self.dir.join("work")).filter(|dir| dir.is_dir());
        for dir in [self.kernels()?, self.partial_dir()?].into_iter().chain(work) {
            report.freed.0 += tree_bytes(&dir);
            if removes {
                remove_tree(&dir)?;
            }
        }
        for dir in ["stat", "locks"] {
            // Skip the lock file `.tmp`. Processes take that lock without holding the store lock, so it may be in use
            // right now.
            for name in self.entries(dir)?.iter().filter(|n| !n.starts_with('.')) {
                let _ = remove(&self.dir.join(dir).join(name));
            }
        }
        Ok(report)
    }

    /// Checks every artifact of an image against its digest.
    pub fn verify(&self, name: &ImageName) -> Result<VerifyReport> {
        let (digest, manifest) = self.manifest(name)?;
        let mut report = VerifyReport { digest, good: 0, bad: Vec::new() };
        for (label, artifact) in artifacts(&manifest) {
            match digest::of_file(&self.blob(&artifact.digest)) {
                Ok((found, _)) if found == artifact.digest => report.good += 1,
                Ok((found, len)) => report.bad.push(format!(
                    "{label}: found {len} bytes with digest {found}, expected {} bytes with digest {}",
                    artifact.size.0, artifact.digest
                )),
                Err(ImageError::Io { source, .. }) => {
                    report.bad.push(format!("{label}: {} {source}", artifact.digest))
                }
                Err(e) => return Err(e),
            }
        }
        Ok(report)
    }

    /// Takes the shared store lock, which blocks garbage collection until the returned file is dropped.
    pub(crate) fn lock_shared(&self) -> Result<File> {
        self.lock_file(&self.dir.join("lock"), FlockOperation::LockShared)
    }

    /// Returns the directory for kernel builds, creating it if necessary. It holds only intermediate files, which gc
    /// removes.
    pub(crate) fn kernels(&self) -> Result<PathBuf> {
        let dir = self.dir.join("kernels");
        stead_files::private_dir(&dir).at("create", &dir)?;
        Ok(dir)
    }

    /// Returns a directory for intermediate files that stays until gc runs. The caller must hold the lock for `key`.
    pub(crate) fn work_dir(&self, key: &Digest) -> Result<PathBuf> {
        let dir = self.dir.join("work").join(key.hex());
        stead_files::private_dir(&dir).at("create", &dir)?;
        Ok(dir)
    }

    /// Takes the exclusive lock for a cache key, so that concurrent builds produce each result only once.
    pub(crate) fn lock(&self, key: &str) -> Result<File> {
        self.lock_file(&self.dir.join("locks").join(key), FlockOperation::LockExclusive)
    }

    fn lock_file(&self, path: &Path, how: FlockOperation) -> Result<File> {
        let file = File::options().create(true).truncate(false).write(true).open(path).at("open", path)?;
        flock(&file, how).at("lock", path)?;
        Ok(file)
    }

    /// Creates a private scratch directory. It is removed on drop, or by a later [`Store::open`] if this process dies.
    pub(crate) fn scratch(&self) -> Result<Scratch> {
        let root = self.dir.join("tmp");
        // `sweep` takes the same lock, so it cannot remove the new directory before this process has locked that
        // directory.
        let _guard = self.lock_file(&self.dir.join("locks/.tmp"), FlockOperation::LockExclusive)?;
        let dir = tempfile::Builder::new()
            .prefix("w")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in(&root)
            .at("create a directory in", &root)?
            .keep();
        let held = File::open(&dir).at("open", &dir)?;
        flock(&held, FlockOperation::LockExclusive).at("lock", &dir)?;
        Ok(Scratch { dir, _held: held })
    }

    /// Removes scratch directories whose owner has exited.
    fn sweep(&self) -> Result<()> {
        let tmp = self.dir.join("tmp");
        let mut entries = match fs::read_dir(&tmp) {
            // Only the store's owner can list the directory.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
            other => other.at("list", &tmp)?,
        };
        if entries.next().is_none() {
            return Ok(());
        }
        let path = self.dir.join("locks/.tmp");
        let guard = match File::options().create(true).truncate(false).write(true).open(&path) {
            // A user with read-only access to the store skips the cleanup.
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
                ) =>
            {
                return Ok(());
            }
            other => other.at("open", &path)?,
        };
        if flock(&guard, FlockOperation::NonBlockingLockExclusive).is_err() {
            return Ok(());
        }
        for name in self.entries("tmp")? {
            let dir = tmp.join(name);
            let Ok(meta) = fs::symlink_metadata(&dir) else { continue };
            if !meta.is_dir() {
                // A recent file may still belong to another process's atomic write.
                let old = meta.modified().ok().and_then(|t| t.elapsed().ok()).is_some_and(|a| a > STALE_FILE);
                if old {
                    let _ = fs::remove_file(&dir);
                }
                continue;
            }
            let Ok(held) = File::open(&dir) else { continue };
            if flock(&held, FlockOperation::NonBlockingLockExclusive).is_ok() {
                remove_tree(&dir)?;
            }
        }
        Ok(())
    }

    /// Moves a finished file from a scratch directory into the store.
    pub(crate) fn adopt(&self, file: &Path) -> Result<Artifact> {
        let (digest, size) = digest::of_file(file)?;
        let artifact = Artifact { digest, size: Bytes(size) };
        if self.is_intact(&artifact) {
            fs::remove_file(file).at("remove", file)?;
        } else {
            self.install(file, &artifact.digest)?;
        }
        Ok(artifact)
    }

    /// Returns whether a blob exists and matches its digest. Reads the whole blob.
    pub(crate) fn is_intact(&self, blob: &Artifact) -> bool {
        let path = self.blob(&blob.digest);
        fs::symlink_metadata(&path).is_ok_and(|meta| meta.is_file() && meta.len() == blob.size.0)
            && digest::of_file(&path).is_ok_and(|(found, _)| found == blob.digest)
    }

    /// Moves a file whose digest has been verified into the store. It replaces a damaged blob.
    pub(crate) fn install(&self, file: &Path, digest: &Digest) -> Result<()> {
        let handle = File::open(file).at("open", file)?;
        handle.sync_all().at("sync", file)?;
        let mode = fs::Permissions::from_mode(self.blob_mode(digest));
        handle.set_permissions(mode).at("change the mode of", file)?;
        fs::rename(file, self.blob(digest)).at("move into the store", file)?;
        stead_files::sync_dir(&self.blob_dir()).at("sync", self.blob_dir())
    }

    /// Returns the mode for a new blob. A replacement is as executable and as shared as the blob that it replaces.
    fn blob_mode(&self, digest: &Digest) -> u32 {
        fs::metadata(self.blob(digest))
            .map_or(access::PRIVATE_BLOB, |meta| meta.mode() & 0o555 | access::PRIVATE_BLOB)
    }

    /// Writes `bytes` to the store as a blob. It replaces a damaged blob.
    pub(crate) fn put(&self, bytes: &[u8]) -> Result<Artifact> {
        let artifact = Artifact { digest: digest::of_bytes(bytes), size: Bytes(bytes.len() as u64) };
        if !self.is_intact(&artifact) {
            let (target, mode) = (self.blob(&artifact.digest), self.blob_mode(&artifact.digest));
            write_atomically(&self.dir.join("tmp"), &target, bytes, mode)?;
        }
        Ok(artifact)
    }

    /// Stores the contents of a pipe until the next garbage collection, and returns the blob's path. `label` names the
    /// pipe in errors.
    pub fn spool(&self, label: &str, stream: &mut dyn Read) -> Result<PathBuf> {
        let _shared = self.lock_shared()?;
        let scratch = self.scratch()?;
        let path = scratch.path("stream");
        io::copy(stream, &mut File::create(&path).at("create", &path)?).at("copy", label)?;
        Ok(self.blob(&self.adopt(&path)?.digest))
    }

    /// Copies a file into the store.
    pub(crate) fn copy_in(&self, source: &Path, scratch: &Scratch) -> Result<Artifact> {
        let mut from = File::open(source).at("open", source)?;
        let path = scratch.path("copy");
        let to = File::create(&path).at("create", &path)?;
        let mut to = HashWriter::new(to);
        io::copy(&mut from, &mut to).at("copy", source)?;
        drop(to.finish());
        self.adopt(&path)
    }

    /// Returns the cached result of a step, provided that all its blobs still exist.
    pub(crate) fn cached<T: DeserializeOwned>(&self, key: &Digest) -> Option<T> {
        let json = read_small(&self.cache_path(key)).ok()?;
        let entry: CacheFile = serde_json::from_str(&json).ok()?;
        if !entry.blobs.iter().all(|d| self.blob(d).exists()) {
            return None;
        }
        serde_json::from_value(entry.result).ok()
    }

    /// Caches the result of a step, along with the blobs that it references.
    pub(crate) fn put_cached<T: Serialize>(
        &self,
        key: &Digest,
        blobs: Vec<Digest>,
        result: &T,
    ) -> Result<()> {
        let result = serde_json::to_value(result).expect("results are plain data");
        let json = serde_json::to_vec(&CacheFile { blobs, result }).expect("plain data");
        write_atomically(&self.dir.join("tmp"), &self.cache_path(key), &json, 0o600)
    }

    fn cache_path(&self, key: &Digest) -> PathBuf {
        self.dir.join("cache").join(format!("{}.json", key.hex()))
    }

    /// Stores a manifest and points `name` at it. `keys` are the cache entries that gc must keep.
    pub(crate) fn publish(&self, name: &ImageName, manifest: &Manifest, keys: &[Digest]) -> Result<Digest> {
        let json =
            format::encode(manifest).and_then(|json| serde_json::to_vec_pretty(&json)).expect("plain data");
        let artifact = self.put(&json)?;
        let tmp = self.dir.join("tmp");
        let name = name.as_str();
        let roots: String = keys.iter().map(|k| format!("{}\n", k.hex())).collect();
        write_if_changed(&tmp, &self.dir.join("roots").join(name), roots.as_bytes())?;
        let pointer = format!("{}\n", artifact.digest);
        write_if_changed(&tmp, &self.dir.join("images").join(name), pointer.as_bytes())?;
        Ok(artifact.digest)
    }
}

/// A cache entry as stored on disk.
#[derive(Serialize, Deserialize)]
struct CacheFile {
    blobs: Vec<Digest>,
    result: serde_json::Value,
}

/// Returns the name that an image for `architecture` has in a store. See [`Architecture::stored_name`].
pub(crate) fn stored_name(name: &ImageName, architecture: Architecture) -> Result<ImageName> {
    let invalid = |e| ImageError::input(format!("image {name} for {architecture}"), format!("{e}"));
    architecture.stored_name(name).map_err(invalid)
}

/// Returns every artifact of a manifest, each with a label for messages.
pub fn artifacts(manifest: &Manifest) -> Vec<(String, Artifact)> {
    let mut out: Vec<(String, Artifact)> = manifest
        .layers
        .iter()
        .map(|l| {
            let artifact = Artifact { digest: l.artifact.digest.clone(), size: l.artifact.size };
            (format!("layer {}", l.name), artifact)
        })
        .collect();
    if let Some(boot) = &manifest.boot {
        let parts = [("vmlinux", &boot.vmlinux), ("bzimage", &boot.bzimage), ("initrd", &boot.initrd)];
        out.extend(parts.into_iter().filter_map(|(w, a)| Some((w.to_owned(), a.clone()?))));
        out.push(("stead-node".to_owned(), boot.stead_node.clone()));
    }
    out.extend(manifest.container.iter().map(|c| ("container".to_owned(), c.archive.clone())));
    if let Some(instance) = &manifest.instance {
        out.push(("metadata".to_owned(), instance.metadata.clone()));
        out.push(("rootfs".to_owned(), instance.rootfs.clone()));
        out.extend(instance.unified.iter().map(|u| ("unified".to_owned(), u.clone())));
    }
    out
}

/// A temporary directory in the store, removed on drop.
#[derive(Debug)]
pub(crate) struct Scratch {
    dir: PathBuf,
    _held: File,
}
impl Scratch {
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }
    /// Opens the directory to other users, because apt downloads and verifies packages as the user `_apt`. Nothing
    /// but packages and their files may be put into it afterwards.
    pub(crate) fn open_to_apt(&self) -> Result<()> {
        fs::set_permissions(&self.dir, fs::Permissions::from_mode(0o755)).at("change the mode of", &self.dir)
    }
    /// Returns the path of `name` inside the directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}
impl Drop for Scratch {
    fn drop(&mut self) {
        // If this fails, the next `Store::open` removes the directory.
        let _ = remove_tree(&self.dir);
    }
}

/// Removes a directory tree without crossing into other filesystems. Mounts inside it, such as /proc or /sys from a
/// killed bootstrap, are unmounted first.
fn remove_tree(dir: &Path) -> Result<()> {
    // Without /proc there is no mount table. The device check below then finds any mounts and stops the removal.
    let mounts = mountinfo::read().unwrap_or_default();
    let mut below: Vec<PathBuf> = mounts.into_iter().map(|m| m.at).filter(|at| at.starts_with(dir)).collect();
    // Unmount in reverse order, because later mounts cover earlier ones.
    below.reverse();
    below.sort_by_key(|p| std::cmp::Reverse(p.components().count()));
    for mount in below {
        rustix::mount::unmount(&mount, rustix::mount::UnmountFlags::DETACH).at("unmount", &mount)?;
    }
    let device = fs::symlink_metadata(dir).at("stat", dir)?.dev();
    ensure_no_mounts(dir, device)?;
    fs::remove_dir_all(dir).at("remove", dir)
}

/// Returns the total size of the files under a directory.
fn tree_bytes(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => tree_bytes(&entry.path()),
        meta => meta.map_or(0, |meta| meta.len()),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

fn ensure_no_mounts(dir: &Path, device: u64) -> Result<()> {
    for entry in fs::read_dir(dir).at("list", dir)? {
        let entry = entry.at("list", dir)?;
        let meta = entry.metadata().at("stat", entry.path())?;
        if meta.is_dir() {
            if meta.dev() != device {
                let source = io::Error::other("another filesystem is mounted there");
                return Err(ImageError::Io { operation: "remove", path: entry.path(), source });
            }
            ensure_no_mounts(&entry.path(), device)?;
        }
    }
    Ok(())
}

pub(crate) fn read_small(path: &Path) -> Result<String> {
    let mut text = String::new();
    let file = File::open(path).at("open", path)?;
    file.take(MAX_JSON_BYTES).read_to_string(&mut text).at("read", path)?;
    Ok(text)
}

fn write_if_changed(tmp: &Path, path: &Path, bytes: &[u8]) -> Result<()> {
    if fs::read(path).is_ok_and(|old| old == bytes) {
        return Ok(());
    }
    write_atomically(tmp, path, bytes, 0o600)
}

pub(crate) fn write_atomically(tmp: &Path, path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    stead_files::write_via(tmp, path, bytes, mode, stead_files::Durability::Durable).at("write", path)
}
