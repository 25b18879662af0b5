//! Packs the root filesystem of a container recipe into an OCI image.

use crate::{
    archive::merge::{Merged, Source},
    error::Result,
    oci::writer::{config, write_image, write_layer},
    programs,
    programs::ProgramParts,
    store::{Scratch, Store, space},
};
use serde::{Deserialize, Serialize};
use stead_core::{Architecture, Digest};
use stead_spec::{Recipe, manifest::ContainerImage};

/// The cached result of packing a container image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerParts {
    pub image: ContainerImage,
    /// Warnings about the image's contents.
    pub warnings: Vec<String>,
}

impl ContainerParts {
    pub fn blobs(&self) -> Vec<Digest> {
        vec![self.image.archive.digest.clone()]
    }
}

/// Packs `sources` and the recipe's configuration into a container image.
///
/// The `embedded` node images go into a separate layer, so that the digest of that layer stays the same when only the
/// rest of the container image changes.
pub(crate) fn pack(
    store: &Store,
    scratch: &Scratch,
    (recipe, architecture): (&Recipe, Architecture),
    sources: &[Source],
    programs: &[ProgramParts],
    embedded: &[Source],
    uncompressed: bool,
) -> Result<ContainerParts> {
    let merged = Merged::new(sources)?;
    space::check(store.dir(), merged.summary().bytes)?;
    let mut warnings = merged.warnings().to_vec();
    warnings.extend(programs::missing_interpreters(&recipe.programs, programs, |path| Ok(merged.has(path)))?);
    let mut written = Vec::new();
    if !embedded.is_empty() {
        let merged = Merged::new(embedded)?;
        space::check(store.dir(), merged.summary().bytes)?;
        written.push(write_layer(
            scratch.path("embedded.tar"),
            uncompressed,
            &merged,
            embedded,
            &mut warnings,
        )?);
    }
    written.push(write_layer(scratch.path("layer.tar"), uncompressed, &merged, sources, &mut warnings)?);
    let (diff_ids, layers): (Vec<_>, Vec<_>) = written.into_iter().unzip();
    let container = recipe.container.clone().unwrap_or_default();
    let config = serde_json::to_vec(&config(&container, architecture, &diff_ids)).expect("plain data");
    Ok(ContainerParts {
        image: write_image(store, scratch, architecture, config, layers, names(recipe))?,
        warnings,
    })
}

/// Returns the image's references, defaulting to `localhost/NAME:latest`.
fn names(recipe: &Recipe) -> Vec<String> {
    match recipe.container.as_ref().map(|c| &c.names[..]) {
        None | Some([]) => vec![format!("localhost/{}:latest", recipe.name)],
        Some(names) => names.to_vec(),
    }
}
