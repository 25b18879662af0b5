//! Pushes an image to a registry, byte for byte. Blobs are uploaded in parallel, and the manifest last.

use super::{
    artifact,
    error::{Result, TransferError},
    index,
    progress::{self, Event, Events, Outcome},
};
use crate::{
    digest::Key,
    oci::{
        Blob, RawImage,
        registry::{Access, Action, Config, Registry, RegistryError},
    },
    retry::with_retries,
    store::Store,
};
use serde::Serialize;
use std::sync::Arc;
use stead_core::{Bytes, Digest, ImageName};
use stead_spec::{Artifact, oci::Reference};

/// The result of a push.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Pushed {
    /// The repository, as `registry/path`.
    pub repository: String,
    /// `None` for a push by digest.
    pub tag: Option<String>,
    /// Digest of the OCI manifest. `REPOSITORY@DIGEST` is an immutable reference to the image.
    pub digest: Digest,
    /// Total size of the uploaded blobs.
    pub sent_bytes: u64,
    /// Total size of the blobs that the registry already had.
    pub kept_bytes: u64,
}

/// Where an image is pushed to.
#[derive(Debug, Clone, Copy)]
pub struct Destination<'a> {
    pub reference: &'a Reference,
    /// If set, the tag refers to an index, and the image becomes its entry for this architecture. Registries cannot
    /// update a tag atomically, so pushes to one index must not overlap.
    pub index_entry: Option<&'a str>,
}

impl<'a> From<&'a Reference> for Destination<'a> {
    fn from(reference: &'a Reference) -> Self {
        Self { reference, index_entry: None }
    }
}

/// Pushes an image of the store as an OCI artifact.
pub fn push<'a>(
    store: &Store,
    name: &ImageName,
    to: impl Into<Destination<'a>>,
    access: &Access,
    progress: &mut dyn FnMut(Event),
) -> Result<Pushed> {
    let to = to.into();
    // A user who can only read the store cannot take the lock.
    let _shared = store.lock_shared().ok();
    let artifact::Packed { image, labels, .. } = artifact::pack(store, name)?;
    let result = progress::run(progress, |events| upload(&image, &labels, Some(store), to, access, events));
    // The registry verifies the digests, so the blobs are read again only to explain its refusal.
    if let Err(TransferError::Registry(RegistryError::Rejected { status: 400, .. })) = &result {
        let is_damaged =
            |blob: &Blob| !store.is_intact(&Artifact { digest: blob.digest.clone(), size: Bytes(blob.size) });
        if let Some(at) = image.blobs.iter().position(is_damaged) {
            return Err(TransferError::Damaged { name: name.clone(), label: labels[at].clone() });
        }
    }
    result
}

/// Pushes a container image from an OCI layout.
pub fn push_layout<'a>(
    image: &RawImage,
    to: impl Into<Destination<'a>>,
    access: &Access,
    progress: &mut dyn FnMut(Event),
) -> Result<Pushed> {
    let to = to.into();
    let labels: Vec<String> =
        image.blobs.iter().map(|blob| format!("blob {}", blob.digest.short())).collect();
    progress::run(progress, |events| upload(image, &labels, None, to, access, events))
}

/// `store` caches the repository to which each blob was last pushed, so that a push to another repository of the same
/// registry can mount the blob from there.
fn upload(
    image: &RawImage,
    labels: &[String],
    store: Option<&Store>,
    Destination { reference: to, index_entry }: Destination<'_>,
    access: &Access,
    events: &Events,
) -> Result<Pushed> {
    if to.digest.as_ref().is_some_and(|digest| *digest != image.digest) {
        return Err(TransferError::OtherDigest { reference: to.to_string(), digest: image.digest.clone() });
    }
    let config = Config::load(access)?;
    let mut registry = Registry::open(&config.push_endpoint(to)?, Action::Push, access, &config)?;
    let warn = |text| events.warn(text);
    // Authenticate once, before the workers start.
    if let Some(first) = image.blobs.first() {
        with_retries(&warn, || registry.has_blob(first))?;
    }
    let tag = to.tag.as_deref().unwrap_or(image.digest.as_str());
    let updated_index = |registry: &mut Registry| {
        let Some(architecture) = index_entry else { return Ok(None) };
        let existing = with_retries(&warn, || registry.manifest(tag))?.map(|(document, _)| document);
        index::with_image(&to.to_string(), existing.as_deref(), image, architecture).map(Some)
    };
    // Refuse an unsuitable tag before anything is uploaded.
    updated_index(&mut registry)?;
    let (host, path) = to.repository.split_once('/').unwrap_or_default();
    let key = |blob: &Blob| {
        let mut key = Key::new("repository of a blob 1");
        key.text(host).text(blob.digest.as_str());
        key.digest()
    };
    let sizes = labels.iter().cloned().zip(image.blobs.iter().map(|blob| blob.size)).collect();
    let sent_bytes = progress::each_blob(&registry, sizes, events, |registry, number| {
        let (blob, sender) = (&image.blobs[number], events.clone());
        let report = Arc::new(move |bytes| sender.send(Event::Progress { blob: number, bytes }));
        let other = store.and_then(|store| store.cached::<String>(&key(blob))).filter(|other| other != path);
        let was_sent = with_retries(&warn, || -> Result<bool, RegistryError> {
            Ok(!registry.has_blob(blob)? && registry.push_blob(blob, other.as_deref(), report.clone())?)
        })?;
        if let Some(store) = store {
            // The cache is optional, and the store may be read-only.
            let _ = store.put_cached(&key(blob), vec![blob.digest.clone()], &path);
        }
        Ok(if was_sent { Outcome::Transferred } else { Outcome::Present })
    })?;
    let index = updated_index(&mut registry)?;
    if index.is_some() {
        with_retries(&warn, || registry.push_manifest(image, image.digest.as_str()))?;
    }
    with_retries(&warn, || registry.push_manifest(index.as_ref().unwrap_or(image), tag))?;
    let kept_bytes = image.blobs.iter().map(|blob| blob.size).sum::<u64>() - sent_bytes;
    let (repository, tag, digest) = (to.repository.clone(), to.tag.clone(), image.digest.clone());
    Ok(Pushed { repository, tag, digest, sent_bytes, kept_bytes })
}
