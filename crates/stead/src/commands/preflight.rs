//! Checks the host and gets missing images before `up` or `create` changes anything.

use crate::{cli::App, error::Result, images};
use stead_cluster::preflight;
use stead_machine::{doctor, doctor::Needs, host::HostFacts};
use stead_model::{ClusterSpec, EngineFacts, ImageName, cluster::template::default_image};

/// Collects the host facts that take no time to collect.
pub fn facts(app: &App) -> HostFacts {
    // In a rootless session, the process is root only in its own user namespace.
    HostFacts { root: app.context.is_root, ..doctor::observe_quickly(&app.host.user_dir) }
}

/// Returns the images that a cluster boots, followed by `more`, without duplicates.
fn images_of(spec: &ClusterSpec, more: &[ImageName]) -> Vec<ImageName> {
    let mut all = vec![spec.image.clone()];
    for image in spec.resolve().into_iter().filter_map(|node| node.image).chain(more.iter().cloned()) {
        if !all.contains(&image) {
            all.push(image);
        }
    }
    all
}

fn is_stored(app: &App, image: &ImageName) -> bool {
    app.host.store().is_ok_and(|store| store.manifest(image).is_ok())
}

fn would_fetch(app: &App, image: &ImageName) -> bool {
    images::is_built_in(image.as_str()) && !is_stored(app, image)
}

/// Returns the images that [`prepare`] would pull or build.
pub fn images_to_fetch(app: &App, spec: &ClusterSpec, more: &[ImageName]) -> Vec<ImageName> {
    images_of(spec, more).into_iter().filter(|image| would_fetch(app, image)).collect()
}

/// Adds what it takes to get `images`. Nothing is needed if they are in the store or a registry is configured.
pub fn with_builds(app: &App, needs: Needs, images: &[ImageName]) -> Needs {
    let built: Vec<&ImageName> =
        images.iter().filter(|image| would_fetch(app, image) && !images::has_registry(app)).collect();
    let go = built.iter().any(|image| image.as_str() == default_image(EngineFacts::KUBERNETES.kind));
    Needs { build: !built.is_empty(), go, ..needs }
}

/// Fails if the host lacks a program that the cluster needs. Then gets the cluster's images, and `more`.
pub fn prepare(app: &App, spec: &ClusterSpec, more: &[ImageName]) -> Result<()> {
    let (facts, images) = (facts(app), images_of(spec, more));
    if images.iter().any(|image| !images::is_built_in(image.as_str()) && !is_stored(app, image)) {
        // `up` reports the unknown image. Do not make the user install packages or wait for other images first.
        return Ok(());
    }
    let needs = with_builds(app, preflight::needs(spec, &facts), &images);
    preflight::require(&app.host, facts, &needs)?;
    images.iter().try_for_each(|image| images::ensure(app, image.as_str()))
}
