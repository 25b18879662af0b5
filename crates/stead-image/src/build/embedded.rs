//! Embeds node images in a container image (the recipe's `carries` key).
//!
//! They are laid out as an image store at the default path, where the `stead` inside the container finds them.

use crate::{
    archive::{
        merge::Source,
        tarball::{Entry, Kind},
    },
    error::{ImageError, Result},
    store::{Store, artifacts, stored_name},
};
use std::{collections::BTreeMap, os::unix::fs::MetadataExt as _};
use stead_core::{Architecture, Digest, ImageName};
use stead_spec::{Manifest, manifest::Artifact};

/// The default store path, without the leading slash.
const STORE: &str = "var/lib/stead/images";

#[derive(Debug)]
pub(crate) struct EmbeddedImages {
    store: Store,
    images: Vec<(ImageName, Digest, Manifest)>,
}

impl EmbeddedImages {
    /// Looks up the named images in `store`. Each must be a node image for `architecture`.
    pub fn observe(store: Store, names: &[ImageName], architecture: Architecture) -> Result<Self> {
        let find = |name: &ImageName| {
            let (digest, manifest) = store.manifest_for(&stored_name(name, architecture)?, architecture)?;
            if manifest.boot.is_none() {
                return Err(ImageError::input("carries", format!("{name} is not a node image")));
            }
            Ok((name.clone(), digest, manifest))
        };
        let images = names.iter().map(find).collect::<Result<_>>()?;
        Ok(Self { store, images })
    }

    /// Returns the digests of the images' manifests.
    pub fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.images.iter().map(|(_, digest, _)| digest)
    }

    /// Returns the files of the embedded store, or an empty list if there are no images.
    pub fn tree(&self) -> Vec<Source> {
        if self.images.is_empty() {
            return Vec::new();
        }
        let directory = |path: String| (Entry::directory(path.as_bytes(), 0o755), Vec::new());
        let file = |path: String, len: u64, mode: u32| Entry {
            kind: Kind::File(len),
            mode,
            ..Entry::directory(path.as_bytes(), mode)
        };
        let above = ["var", "var/lib", "var/lib/stead", STORE].map(|path| directory(path.to_owned()));
        let inside = Store::SUBDIRS.iter().flat_map(|dir| {
            let parents = dir.match_indices('/').map(|(at, _)| &dir[..at]);
            parents.chain([*dir]).map(|dir| directory(format!("{STORE}/{dir}"))).collect::<Vec<_>>()
        });
        let pointers = self.images.iter().map(|(name, digest, _)| {
            let pointer = format!("{digest}\n").into_bytes();
            (file(format!("{STORE}/images/{name}"), pointer.len() as u64, 0o644), pointer)
        });
        let marker = (file(format!("{STORE}/{}", Store::PRIVATE_MARKER), 0, 0o644), Vec::new());
        let mut blobs = BTreeMap::new();
        for (_, digest, manifest) in &self.images {
            blobs.extend(
                artifacts(manifest).into_iter().map(|(_, Artifact { digest, size })| (digest, size.0)),
            );
            let manifest = self.store.blob(digest);
            blobs.insert(digest.clone(), manifest.metadata().map_or(0, |metadata| metadata.len()));
        }
        let blobs = blobs.into_iter().map(|(digest, size)| {
            let path = format!("{STORE}/blobs/sha256/{}", digest.hex());
            let blob = self.store.blob(&digest);
            // Keep the execute bit, because stead-node is run directly from the store. Any user may run the container.
            let is_program = blob.metadata().is_ok_and(|metadata| metadata.mode() & 0o100 != 0);
            let mode = if is_program { 0o555 } else { 0o444 };
            (file(path, size, mode), Some(blob))
        });
        vec![
            Source::Memory(above.into_iter().chain(inside).chain(pointers).chain([marker]).collect()),
            Source::Blobs(blobs.collect()),
        ]
    }
}
