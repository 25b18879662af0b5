//! Names a pulled or imported image once all its blobs are in the store.

use super::{
    error::Result,
    resolve::{Content, Resolved},
};
use crate::{
    architecture, digest,
    oci::writer,
    store::{Store, space},
};
use serde::Serialize;
use stead_core::{Digest, ImageName, format::Stored};
use stead_spec::{Manifest, recipe::RecipeKind};

/// The result of a pull or import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Received {
    pub name: ImageName,
    /// The image's digest in the store.
    pub digest: Digest,
    /// The digest of the OCI manifest, which identifies the image in a registry.
    pub oci_digest: Digest,
    /// The digest of the different image that had this name before.
    pub replaced: Option<Digest>,
    /// Whether the name did not point to this image before.
    pub changed: bool,
    /// Bytes that were added to the store.
    pub received_bytes: u64,
    /// Bytes that the store already had.
    pub kept_bytes: u64,
}

impl Resolved {
    /// Returns whether `name` points to another image than this one.
    pub(super) fn replaces(&self, store: &Store, name: &ImageName) -> bool {
        store.target(name).is_some_and(|old| match self.content {
            Content::Stead(_) => old != digest::of_bytes(&self.config),
            Content::Container { .. } => self.same_container(store, name).is_none(),
        })
    }

    /// Returns the local image of this name if it is the same container image.
    fn same_container(&self, store: &Store, name: &ImageName) -> Option<(Digest, Manifest)> {
        let oci_digest = digest::of_bytes(&self.manifest);
        let local = store.manifest(name).ok();
        local.filter(|(_, image)| image.container.as_ref().is_some_and(|it| it.manifest == oci_digest))
    }

    /// Stores the image's manifest and sets its name. The caller must have held the shared store lock since it checked
    /// the blobs. `references` are the names that a runtime will use for an ordinary container image.
    pub(super) fn commit(
        self,
        store: &Store,
        name: ImageName,
        references: Vec<String>,
        received_bytes: u64,
    ) -> Result<Received> {
        let total: u64 = self.blobs.iter().map(|(_, blob)| blob.size.0).sum();
        let (before, oci_digest) = (store.target(&name), digest::of_bytes(&self.manifest));
        let is_intact = |image: &Manifest| image.container.iter().all(|it| store.is_intact(&it.archive));
        let same = self.same_container(store, &name).filter(|(_, image)| is_intact(image));
        let digest = match (self.content, same) {
            (Content::Stead(image), _) => {
                image.boot.iter().try_for_each(|boot| store.make_executable(&boot.stead_node.digest))?;
                let digest = store.put(&self.config)?.digest;
                store.tag(&name, &digest)?;
                if before.as_ref() != Some(&digest) {
                    store.forget_build(&name);
                }
                digest
            }
            (Content::Container { .. }, Some((digest, _))) => digest,
            (Content::Container { media_type, layers }, None) => {
                space::check(store.dir(), total)?;
                let layers = layers.into_iter().map(|(media_type, artifact)| writer::Layer {
                    path: store.blob(&artifact.digest),
                    media_type,
                    artifact,
                });
                let (scratch, manifest) = (store.scratch()?, (self.manifest, media_type.as_str()));
                let container = writer::write_archive(
                    store,
                    &scratch,
                    stead_core::Architecture::HOST,
                    manifest,
                    self.config,
                    layers.collect(),
                    references,
                )?;
                let image = Manifest {
                    schema: Manifest::FORMAT.version(),
                    name: name.clone(),
                    kind: RecipeKind::Container,
                    architecture: architecture().to_owned(),
                    recipe: oci_digest.clone(),
                    engine: Default::default(),
                    layers: Vec::new(),
                    boot: None,
                    instance: None,
                    container: Some(container),
                    packages: Default::default(),
                };
                store.publish(&image.name, &image, &[])?
            }
        };
        let changed = before.as_ref() != Some(&digest);
        let replaced = before.filter(|_| changed);
        Ok(Received {
            name,
            digest,
            oci_digest,
            replaced,
            changed,
            received_bytes,
            kept_bytes: total - received_bytes,
        })
    }
}
