//! The OCI artifact that carries an image of the store.
//!
//! Its configuration blob is the image's manifest, byte for byte, and its layers are the image's files. The artifact
//! is identified by the configuration's media type, which also works in registries that predate OCI 1.1. Its OCI
//! manifest depends only on the image, so every push of an image has the same digest.

use super::error::{Result, TransferError};
use crate::{
    digest,
    oci::{Blob, MANIFEST_TYPES, RawImage},
    store::{self, Store},
};
use serde_json::json;
use std::{collections::BTreeSet, fs};
use stead_core::{Digest, ImageName};
use stead_spec::{Artifact, Manifest};

/// The configuration's media type is this prefix, the version and `+json`.
pub(super) const CONFIG_PREFIX: &str = "application/vnd.stead.image.config.v";
pub(super) const VERSION: u32 = 1;
const FILE_TYPE: &str = "application/vnd.stead.image.file.v1";
/// The annotation in an archive's index that holds the image's name in the store.
pub(super) const NAME_ANNOTATION: &str = "vnd.stead.image.name";

/// An image of the store as an OCI artifact.
pub(super) struct Packed {
    pub image: RawImage,
    /// A label for each blob of `image`.
    pub labels: Vec<String>,
    /// The image's digest in the store.
    pub digest: Digest,
    pub architecture: String,
    /// The name for the receiving store. It lacks the suffix of an image that was built for another architecture.
    pub name: ImageName,
}

/// Returns an image's files with their labels, without duplicates.
pub(super) fn files(manifest: &Manifest) -> Vec<(String, Artifact)> {
    let mut seen = BTreeSet::new();
    let mut files = store::artifacts(manifest);
    files.retain(|(_, file)| seen.insert((file.digest.clone(), file.size.0)));
    files
}

/// Describes an image as an artifact. Checks the sizes of its files, but not their contents.
pub(super) fn pack(store: &Store, name: &ImageName) -> Result<Packed> {
    let (digest, manifest) = store.manifest(name)?;
    let locate = |label: &str, digest: &Digest, size: Option<u64>| {
        let path = store.blob(digest);
        let found = fs::metadata(&path)
            .ok()
            .map(|meta| meta.len())
            .filter(|found| size.is_none_or(|size| size == *found));
        let damaged = || TransferError::Damaged { name: name.clone(), label: label.to_owned() };
        Ok::<_, TransferError>(Blob {
            digest: digest.clone(),
            size: found.ok_or_else(damaged)?,
            path,
            offset: 0,
        })
    };
    let (mut labels, mut blobs) = (vec!["manifest".to_owned()], vec![locate("manifest", &digest, None)?]);
    let mut layers = Vec::new();
    for (label, file) in files(&manifest) {
        blobs.push(locate(&label, &file.digest, Some(file.size.0))?);
        layers.push(json!({
            "mediaType": FILE_TYPE,
            "digest": file.digest,
            "size": file.size.0,
            "annotations": { "vnd.stead.image.file": label },
        }));
        labels.push(label);
    }
    let document = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPES[0],
        "config": { "mediaType": format!("{CONFIG_PREFIX}{VERSION}+json"), "digest": digest, "size": blobs[0].size },
        "layers": layers,
        "annotations": { "org.opencontainers.image.title": manifest.name },
    });
    let bytes = document.to_string().into_bytes();
    let image = RawImage {
        digest: digest::of_bytes(&bytes),
        manifest: bytes,
        media_type: MANIFEST_TYPES[0].to_owned(),
        blobs,
    };
    let has_suffix = name.as_str() == format!("{}-{}", manifest.name, manifest.architecture)
        && manifest.architecture != crate::architecture();
    let name = if has_suffix { manifest.name } else { name.clone() };
    Ok(Packed { image, labels, digest, architecture: manifest.architecture, name })
}
