//! Packs merged sources into a squashfs layer, and collects the warnings about its contents.

use crate::{
    archive::{
        merge::{Merged, Source},
        squashfs,
    },
    error::Result,
    secrets,
    store::{Scratch, Store},
};
use serde::{Deserialize, Serialize};
use stead_core::Digest;
use stead_spec::Artifact;

/// The cached result of packing a layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerParts {
    /// The squashfs image.
    pub artifact: Artifact,
    /// Warnings about the layer's contents.
    pub warnings: Vec<String>,
}

impl LayerParts {
    pub fn blobs(&self) -> Vec<Digest> {
        vec![self.artifact.digest.clone()]
    }
}

/// Packs merged sources into a squashfs and scans them for private keys.
pub(crate) fn pack(
    store: &Store,
    scratch: &Scratch,
    name: &str,
    merged: &Merged,
    sources: &[Source],
) -> Result<LayerParts> {
    let mut warnings = merged.warnings().to_vec();
    let artifact = squashfs::pack(store, scratch, name, |sink| {
        merged.write(sources, &mut |entry, data| {
            secrets::inspect(entry, data, &mut warnings, &mut |entry, data| sink.put(entry, data))
        })
    })?;
    Ok(LayerParts { artifact, warnings })
}
