//! Saves and imports images as tar archives of an OCI layout. Both directions stream, so they work with pipes.
//!
//! An import never uses a name from the archive as a path. It stores each blob under its verified digest.

use super::{
    artifact::{self, Packed},
    error::{Result, TransferError},
    progress::{Event, Outcome},
    receive::Received,
    resolve::{self, MAX_IMAGE_BYTES, Source},
};
use crate::{
    archive::{compression::decompressed, squashfs::EPOCH, tarball::members::Members},
    digest::HashWriter,
    error::IoContext,
    oci::{INDEX_TYPES, MAX_JSON_BYTES, export},
    store::{Scratch, Store, space},
};
use serde::Serialize;
use serde_json::json;
use std::{
    collections::BTreeMap,
    fs,
    fs::File,
    io,
    io::{Read, Write},
    path::Path,
};
use stead_core::{Digest, ImageName};
use stead_spec::{Artifact, oci::Reference};

const BLOCK_BYTES: u64 = 512;
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of files and directories in an archive.
const MAX_MEMBERS: usize = 10_000;

/// The result of a save.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Saved {
    pub name: ImageName,
    /// The image's digest in the store.
    pub digest: Digest,
    /// The digest of the OCI manifest, which identifies the image in a registry.
    pub oci_digest: Digest,
    /// Total size of the image's blobs.
    pub bytes: u64,
}

/// Saves an image to a file, which appears only when it is complete. Only another tar archive is overwritten.
pub fn save_to_file(
    store: &Store,
    name: &ImageName,
    to: &Path,
    progress: &mut dyn FnMut(Event),
) -> Result<Saved> {
    let bytes = artifact::pack(store, name)?.image.blobs.iter().map(|blob| blob.size).sum();
    export::write_archive(to, store.is_shared(name), |file| {
        space::check(to.parent().unwrap_or(to), bytes)?;
        save(store, name, file, progress)
    })
}

/// Writes an image as an archive, and verifies its blobs on the way. The same image always gives the same bytes.
pub fn save(
    store: &Store,
    name: &ImageName,
    to: &mut dyn Write,
    progress: &mut dyn FnMut(Event),
) -> Result<Saved> {
    // A user who can only read the store cannot take the lock.
    let _shared = store.lock_shared().ok();
    let Packed { image, labels, digest, architecture, name: saved_as } = artifact::pack(store, name)?;
    let index = json!({
        "schemaVersion": 2,
        "mediaType": INDEX_TYPES[0],
        "manifests": [{
            "mediaType": image.media_type,
            "digest": image.digest,
            "size": image.manifest.len(),
            "platform": { "architecture": architecture, "os": "linux" },
            "annotations": { "org.opencontainers.image.ref.name": saved_as, (artifact::NAME_ANNOTATION): saved_as },
        }],
    });
    let blob_path = |digest: &Digest| format!("blobs/sha256/{}", digest.hex());
    let mut tar = Tar(to);
    tar.file("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    tar.file("index.json", index.to_string().as_bytes())?;
    tar.header("blobs/", 0)?;
    tar.header("blobs/sha256/", 0)?;
    tar.file(&blob_path(&image.digest), &image.manifest)?;
    progress(Event::Started(labels.iter().cloned().zip(image.blobs.iter().map(|blob| blob.size)).collect()));
    for (number, blob) in image.blobs.iter().enumerate() {
        tar.header(&blob_path(&blob.digest), blob.size)?;
        let file = File::open(&blob.path).at("open", &blob.path)?.take(blob.size);
        let found =
            match copy(file, &mut *tar.0, &mut |bytes| progress(Event::Progress { blob: number, bytes })) {
                Err(CopyError::Write(e)) => return Err(TransferError::Write(e)),
                Err(CopyError::Read(e)) => Err::<Digest, _>(e).at("read", &blob.path)?,
                Ok(found) => found,
            };
        if found != blob.digest {
            return Err(TransferError::Damaged { name: name.clone(), label: labels[number].clone() });
        }
        tar.pad(blob.size)?;
        progress(Event::Finished { blob: number, outcome: Outcome::Transferred });
    }
    tar.write(&[0; 2 * BLOCK_BYTES as usize])?;
    tar.0.flush().map_err(TransferError::Write)?;
    let bytes = image.blobs.iter().map(|blob| blob.size).sum();
    Ok(Saved { name: name.clone(), digest, oci_digest: image.digest, bytes })
}

struct Tar<'a>(&'a mut dyn Write);

impl Tar<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.0.write_all(bytes).map_err(TransferError::Write)
    }

    /// Starts a member. A path that ends in a slash is a directory.
    fn header(&mut self, path: &str, size: u64) -> Result<()> {
        let (kind, mode) = if path.ends_with('/') {
            (tar::EntryType::Directory, 0o755)
        } else {
            (tar::EntryType::Regular, 0o644)
        };
        let mut header = tar::Header::new_gnu();
        header.set_path(path).map_err(TransferError::Write)?;
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(size);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(EPOCH);
        header.set_cksum();
        self.write(header.as_bytes())
    }

    fn pad(&mut self, size: u64) -> Result<()> {
        self.write(&[0; BLOCK_BYTES as usize][..(size.next_multiple_of(BLOCK_BYTES) - size) as usize])
    }

    fn file(&mut self, path: &str, bytes: &[u8]) -> Result<()> {
        self.header(path, bytes.len() as u64)?;
        self.write(bytes)?;
        self.pad(bytes.len() as u64)
    }
}

enum CopyError {
    Read(io::Error),
    Write(io::Error),
}

/// Copies a stream and returns its digest. `report` receives the number of bytes copied so far.
fn copy(mut from: impl Read, to: impl Write, report: &mut dyn FnMut(u64)) -> Result<Digest, CopyError> {
    let (mut to, mut buffer, mut bytes) = (HashWriter::new(to), vec![0; CHUNK_BYTES], 0);
    loop {
        let length = match from.read(&mut buffer) {
            Ok(0) => return Ok(to.finish().1),
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            other => other.map_err(CopyError::Read)?,
        };
        to.write_all(&buffer[..length]).map_err(CopyError::Write)?;
        bytes += length as u64;
        report(bytes);
    }
}

/// Imports the image in an archive, which may be compressed, and repairs those of its blobs that are damaged in the
/// store. The image gets `name`, or else the name that it was saved with. `origin` names the archive in messages.
///
/// The blobs' sizes are not known in advance, so there is no [`Event::Started`], and [`Event::Progress`] counts the
/// whole archive as blob 0.
pub fn import(
    store: &Store,
    archive: impl Read + 'static,
    origin: &str,
    name: Option<&ImageName>,
    progress: &mut dyn FnMut(Event),
) -> Result<Received> {
    let _shared = store.lock_shared()?;
    let mut staged = Staged { scratch: store.scratch()?, sizes: BTreeMap::new() };
    let index = staged.unpack(archive, origin, progress)?;
    let image = resolve::resolve(origin, index, stead_core::Architecture::HOST, &mut staged)?;
    let name =
        name.or(image.name.as_ref()).cloned().or_else(|| resolve::repository_name(image.reference.as_ref()?));
    let name = name.ok_or_else(|| TransferError::NoName { origin: origin.to_owned() })?;
    if let Some((label, blob)) = image.blobs.iter().find(|(_, blob)| !staged.contains(blob)) {
        return Err(TransferError::invalid(origin, format!("{label} ({}) is missing", blob.digest)));
    }
    if image.replaces(store, &name) {
        progress(Event::Warning(format!("{origin} will replace a different local image named \"{name}\"")));
    }
    let mut received = 0;
    for (label, blob) in image.blobs.iter().filter(|(_, blob)| !store.is_intact(blob)) {
        if store.blob(&blob.digest).exists() {
            progress(Event::Warning(format!("repairing the damaged local copy of {label}")));
        }
        store.install(&staged.scratch.path(blob.digest.hex()), &blob.digest)?;
        received += blob.size.0;
    }
    let references =
        image.reference.as_ref().map_or_else(|| vec![format!("localhost/{name}:latest")], Reference::names);
    image.commit(store, name, references, received)
}

/// The verified blobs of an archive, in a scratch directory.
struct Staged {
    scratch: Scratch,
    sizes: BTreeMap<Digest, u64>,
}

impl Staged {
    fn contains(&self, blob: &Artifact) -> bool {
        self.sizes.get(&blob.digest) == Some(&blob.size.0)
    }

    /// Reads the whole archive and returns its `index.json`.
    fn unpack(
        &mut self,
        archive: impl Read + 'static,
        origin: &str,
        progress: &mut dyn FnMut(Event),
    ) -> Result<Vec<u8>> {
        let invalid = |detail: String| TransferError::invalid(origin, detail);
        let broken = |error: &(dyn std::error::Error + 'static)| invalid(stead_os::chain(error));
        let mut members = Members::new(decompressed(archive).map_err(|e| broken(&e))?);
        let (mut index, mut count, mut total) = (None, 0, 0u64);
        while let Some(member) = members.advance().map_err(|e| broken(&e))? {
            let before = total;
            (count, total) = (count + 1, total.saturating_add(member.size));
            if count > MAX_MEMBERS || total > MAX_IMAGE_BYTES {
                let gib = MAX_IMAGE_BYTES >> 30;
                return Err(invalid(format!(
                    "the archive exceeds the limit of {MAX_MEMBERS} files or {gib} GiB"
                )));
            }
            let name = String::from_utf8_lossy(&member.name);
            let name = name.strip_prefix("./").unwrap_or(&name);
            let digest = name
                .strip_prefix("blobs/sha256/")
                .and_then(|hex| format!("sha256:{hex}").parse::<Digest>().ok());
            if name == "index.json" {
                if member.size > MAX_JSON_BYTES {
                    return Err(invalid(format!(
                        "index.json exceeds the limit of {} MiB",
                        MAX_JSON_BYTES >> 20
                    )));
                }
                members.contents(&member).read_to_end(index.insert(Vec::new())).map_err(|e| broken(&e))?;
            } else if let Some(digest) = digest.filter(|_| member.kind.is_file()) {
                space::check(self.scratch.dir(), member.size)?;
                let path = self.scratch.path(digest.hex());
                let file = File::create(&path).at("create", &path)?;
                let mut report = |bytes| progress(Event::Progress { blob: 0, bytes: before + bytes });
                let found = match copy(members.contents(&member), file, &mut report) {
                    Err(CopyError::Read(e)) => return Err(broken(&e)),
                    Err(CopyError::Write(e)) => Err::<Digest, _>(e).at("write", &path)?,
                    Ok(found) => found,
                };
                if found != digest {
                    return Err(invalid(format!("{name} is corrupt: it does not match its digest")));
                }
                self.sizes.insert(digest, member.size);
            }
        }
        members.finish(false, MAX_JSON_BYTES).map_err(|e| broken(&e))?;
        index.ok_or_else(|| invalid("not an OCI archive: index.json is missing".to_owned()))
    }
}

impl Source for Staged {
    fn manifest(&mut self, blob: &Artifact) -> Result<Option<Vec<u8>>> {
        let path = self.scratch.path(blob.digest.hex());
        Ok(self.contains(blob).then(|| fs::read(&path).at("read", &path)).transpose()?)
    }

    fn config(&mut self, blob: &Artifact) -> Result<Option<Vec<u8>>> {
        self.manifest(blob)
    }
}
