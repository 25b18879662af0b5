//! Builds the layer of container images that nodes import at boot. Images come from recipes, OCI archives or
//! registries.
//!
//! Each image is stored as an OCI layout archive with uncompressed layers, because the node unpacks it on first boot
//! and the surrounding squashfs is already compressed.

use super::{
    Builder,
    plan::images::{LAYER, Observed, Origin, files, layer_key, observe},
};
use crate::{
    archive::{
        merge::{Merged, Source},
        tarball::{Entry, Kind},
    },
    error::Result,
    layer,
    layer::LayerParts,
    store::{
        Store,
        inputs::Inputs,
        steps::{Progress, Steps},
    },
    tools::Canceller,
};
use std::path::Path;
use stead_core::{Architecture, Digest};
use stead_spec::{
    manifest::{ContainerImage, FlatArtifact, Layer},
    oci::{IMPORT_DIR, ImageSource},
};

/// Builds or imports the images, and returns them with their cache keys. The images are processed one at a time,
/// because a single Go build already uses all CPUs.
pub(crate) fn build_all(
    steps: &Steps<'_>,
    observed: &[Observed],
) -> Result<(Vec<ContainerImage>, Vec<Digest>)> {
    let (mut images, mut keys) = (Vec::new(), Vec::new());
    for source in observed {
        if let Origin::Recipe(job) = &source.origin {
            let run = Builder { store: steps.store, steps: steps.within(&source.step), job };
            steps.warn(&job.warnings);
            let (manifest, image_keys) = run.container()?;
            images.extend(manifest.container);
            keys.extend(image_keys);
            continue;
        }
        let refresh = steps.refresh && matches!(source.origin, Origin::Registry { .. });
        let blobs = |image: &ContainerImage| vec![image.archive.digest.clone()];
        images.push(steps.step(
            &source.step,
            &source.description,
            &source.inputs,
            refresh,
            blobs,
            |scratch| source.import(steps, scratch),
        )?);
        keys.push(source.inputs.clone());
    }
    Ok((images, keys))
}

/// Packs the images into a layer. Their file names start with `prefix`.
pub(crate) fn layer(steps: &Steps<'_>, prefix: &str, images: &[ContainerImage]) -> Result<Layer> {
    let key = layer_key(prefix, images);
    let packed = steps.step(LAYER, "all container images", &key, false, LayerParts::blobs, |scratch| {
        let entry = |(name, image): (String, &ContainerImage)| {
            let path = format!("{}/{name}", &IMPORT_DIR[1..]);
            let kind = Kind::File(image.archive.size.0);
            let entry = Entry { kind, ..Entry::directory(path.as_bytes(), 0o644) };
            (entry, Some(steps.store.blob(&image.archive.digest)))
        };
        let sources = [Source::Blobs(files(prefix, images).into_iter().zip(images).map(entry).collect())];
        let merged = Merged::new(&sources)?;
        crate::store::space::check(steps.store.dir(), merged.summary().bytes)?;
        layer::pack(steps.store, scratch, LAYER, &merged, &sources)
    })?;
    steps.warn(&packed.warnings);
    let artifact = FlatArtifact { digest: packed.artifact.digest, size: packed.artifact.size };
    Ok(Layer { name: LAYER.to_owned(), artifact, inputs: key })
}

/// Builds a layer of container images for nodes to import at boot, or returns it from the cache. Also returns any
/// warnings.
///
/// Paths are relative to `base_dir`. A node first imports the container images that are built into its node image, and
/// then the images in this layer. `note` receives progress messages.
pub fn build_layer(
    store: &Store,
    images: &[ImageSource],
    base_dir: &Path,
    note: &(dyn Fn(&str) + Sync),
) -> Result<(Layer, Vec<String>)> {
    let _shared = store.lock_shared()?;
    let mut inputs = Inputs::open(store, &format!("images {}", base_dir.display()));
    let observed: Vec<Observed> = images
        .iter()
        .map(|source| observe(store, source, Architecture::HOST, base_dir, &mut inputs))
        .collect::<Result<_>>()?;
    inputs.save();
    let warnings = std::sync::Mutex::new(Vec::new());
    let emit = |event| match event {
        Progress::Started { what, .. } => note(&what),
        Progress::Note { text, .. } => note(&text),
        Progress::Warning { text } => {
            warnings.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push(text);
        }
        Progress::Done(_) => {}
    };
    let canceller = Canceller::default();
    let steps = Steps::new(store, false, &emit, &canceller);
    let (built, _) = build_all(&steps, &observed)?;
    let layer = layer(&steps, "cluster-", &built)?;
    let mut warnings = warnings.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    warnings.sort();
    warnings.dedup();
    Ok((layer, warnings))
}
