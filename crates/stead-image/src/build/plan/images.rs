//! Resolves the `images` of a recipe or cluster: nested recipes, OCI archives and registry references.

use super::{BaseParts, Job, existing, request::BuildRequest};
use crate::{
    build::{container::ContainerParts, preload},
    digest::Key,
    error::{ImageError, Result},
    oci,
    oci::writer,
    store::{Scratch, Store, inputs::Inputs, steps::Steps},
};
use std::path::{Path, PathBuf};
use stead_core::{Architecture, Digest};
use stead_spec::{
    manifest::ContainerImage,
    oci::{ImageSource, Reference},
    recipe::RecipeKind,
};

pub(crate) const LAYER: &str = "images";

/// An image source whose inputs have been resolved and hashed.
#[derive(Debug)]
pub(crate) struct Observed {
    /// Name of the step in the build plan.
    pub step: String,
    /// Human-readable description of the step.
    pub description: String,
    /// Hash of everything the image depends on.
    pub inputs: Digest,
    architecture: Architecture,
    pub origin: Origin,
}

#[derive(Debug)]
pub(crate) enum Origin {
    Recipe(Box<Job>),
    Archive { path: PathBuf, selector: oci::Selector, name: Option<String> },
    Registry { reference: Reference, name: Option<String> },
}

/// Resolves an image source and computes its cache key.
pub(crate) fn observe(
    store: &Store,
    source: &ImageSource,
    architecture: Architecture,
    base_dir: &Path,
    inputs: &mut Inputs,
) -> Result<Observed> {
    let mut key = Key::new("container-image-1");
    key.text(architecture.name());
    if let Some(recipe) = &source.recipe {
        let path = existing(base_dir, recipe, "images: recipe")?;
        let request = BuildRequest { architecture, ..BuildRequest::new(&path, "") };
        let nested = request.load(store)?;
        // Check the kind before resolving the nested recipe. Container recipes cannot have `images`, so this prevents
        // cycles.
        if nested.merged.recipe.kind != RecipeKind::Container {
            let reason = "expected a recipe with \"kind: container\"";
            return Err(ImageError::input(path.display().to_string(), reason));
        }
        let mut job = Job::from_recipe(store, &request, nested)?;
        job.uncompressed = true;
        key.text("recipe").text(job.recipe_digest.as_str());
        return Ok(Observed {
            step: format!("image:{}", job.recipe.name),
            description: format!("build {recipe}"),
            inputs: key.digest(),
            architecture,
            origin: Origin::Recipe(Box::new(job)),
        });
    }
    let step = format!("image:{}", short_name(source.label()));
    if let Some(name) = &source.registry {
        let reference =
            name.parse::<Reference>().map_err(|e| ImageError::input("images: registry", e.to_string()))?;
        key.text("registry").text(&reference.to_string());
        if let Some(name) = &source.name {
            key.text(name);
        }
        return Ok(Observed {
            step,
            description: format!("pull {reference}"),
            inputs: key.digest(),
            architecture,
            origin: Origin::Registry { reference, name: source.name.clone() },
        });
    }
    let Some(oci) = &source.oci else {
        return Err(ImageError::input(
            "images",
            "specify exactly one of \"recipe\", \"oci\" and \"registry\"",
        ));
    };
    let path = existing(base_dir, &oci.path, "images: oci")?;
    key.text("oci").text(inputs.file(&oci::key_file(&path)?)?.as_str());
    key.text(oci.reference.as_deref().unwrap_or_default()).text(source.name.as_deref().unwrap_or_default());
    let selector = oci::Selector { architecture: architecture.to_string(), reference: oci.reference.clone() };
    Ok(Observed {
        step,
        description: format!("import the image from {}", oci.path),
        inputs: key.digest(),
        architecture,
        origin: Origin::Archive { path, selector, name: source.name.clone() },
    })
}

impl Observed {
    /// Returns the image if it is in the cache.
    pub fn cached(&self, store: &Store) -> Option<ContainerImage> {
        let Origin::Recipe(job) = &self.origin else { return store.cached(&self.inputs) };
        let base: BaseParts = store.cached(&job.base_key)?;
        store.cached::<ContainerParts>(&job.rootfs_key(Some(&base))?).map(|parts| parts.image)
    }

    /// Imports the image from an archive or pulls it from a registry.
    pub fn import(&self, steps: &Steps<'_>, scratch: &Scratch) -> Result<ContainerImage> {
        let store = steps.store;
        let (path, selector, names) = match &self.origin {
            Origin::Archive { path, selector, name } => (path.clone(), selector.clone(), full_names(name)),
            Origin::Registry { reference, name } => {
                let layout = scratch.path("pulled");
                preload::pull(steps, &self.step, reference, self.architecture, &layout)?;
                let selector = oci::Selector { architecture: self.architecture.to_string(), reference: None };
                (layout, selector, if name.is_some() { full_names(name) } else { reference.names() })
            }
            Origin::Recipe(_) => unreachable!("recipes are built, not imported"),
        };
        let image = oci::image(&path, &selector)?;
        let names = if names.is_empty() { full_names(&image.tags) } else { names };
        if names.is_empty() {
            let reason = "the image has no fully qualified name (registry/name:tag); set one with \"name\"";
            return Err(ImageError::input(path.display().to_string(), reason));
        }
        writer::repack(store, scratch, self.architecture, image, names)
    }
}

/// Returns the tags that are valid image references, in normalized form. Tags in a layout are often bare, such as `v1`.
fn full_names<'a>(tags: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    tags.into_iter().filter_map(|tag| Some(tag.parse::<Reference>().ok()?.to_string())).collect()
}

/// Returns the last component of a reference or path without its tag, digest or extension: `localhost/pause:1` gives
/// `pause`.
fn short_name(name: &str) -> String {
    let name = name.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let name = name.split(['@', ':']).next().unwrap_or_default();
    name.strip_suffix(".tar").unwrap_or(name).to_owned()
}

/// Returns a file name for each image. The names sort in the order of the list.
pub(crate) fn files(prefix: &str, images: &[ContainerImage]) -> Vec<String> {
    let name = |(n, image): (usize, &ContainerImage)| {
        format!("{prefix}{n:02}-{}.tar", short_name(image.names.first().map_or("image", String::as_str)))
    };
    images.iter().enumerate().map(name).collect()
}

/// Returns the cache key of the layer that holds `images`.
pub(crate) fn layer_key(prefix: &str, images: &[ContainerImage]) -> Digest {
    let mut key = Key::new("container-images-1");
    for (name, image) in files(prefix, images).iter().zip(images) {
        key.text(name).text(image.archive.digest.as_str());
    }
    key.digest()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_named_by_number_and_image() {
        for (name, short) in [
            ("localhost/pause:1", "pause"),
            ("a.b:5000/c/d@sha256:0", "d"),
            ("../out/app.tar", "app"),
            ("layout/", "layout"),
        ] {
            assert_eq!(short_name(name), short);
        }
        let tags = ["v1", "app:v1", "r.test/app:v1"].map(str::to_owned);
        assert_eq!(full_names(&tags), ["docker.io/library/app:v1", "r.test/app:v1"]);
    }
}
