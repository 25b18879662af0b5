//! Checks the host and gets missing images before `up` or `create` changes anything.

use super::image::missing::{self, would_fetch};
use crate::{cli::App, error::Result};
use stead_cluster::Capability;
use stead_cluster::preflight;
use stead_cluster_file::ClusterSpec;
use stead_core::ImageName;
use stead_image::{builtin_recipe, kubernetes::containerd};
use stead_machine::{doctor, doctor::Needs, host::HostFacts};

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

/// Returns the images that [`prepare`] would pull or build.
pub fn images_to_fetch(app: &App, spec: &ClusterSpec, more: &[ImageName]) -> Vec<ImageName> {
    images_of(spec, more).into_iter().filter(|image| would_fetch(app, image)).collect()
}

/// Returns whether the store has all images of a cluster and its Kubernetes release, so that it can be planned.
pub fn is_prepared(app: &App, spec: &ClusterSpec) -> bool {
    images_of(spec, &[]).iter().all(|image| app.host.stores().contains(image).unwrap_or(false))
        && preflight::missing_releases(&app.host, spec).is_ok_and(|missing| missing.is_empty())
}

/// Adds what it takes to get `images`. Nothing is needed if they are in the store or a registry is configured.
pub fn with_builds(app: &App, mut needs: Needs, images: &[ImageName]) -> Result<Needs> {
    for image in images.iter().filter(|image| would_fetch(app, image)) {
        if missing::reference(app, image)?.is_none() {
            needs.build = true;
            needs.go |= builtin_recipe(image.as_str()).is_some_and(|recipe| !recipe.programs.is_empty());
        }
    }
    Ok(needs)
}

/// Fails if the host lacks a program that the cluster needs. Then gets the cluster's images and `more`, and joins the
/// rootless session. The session comes last, because a build needs user namespaces of its own.
pub fn prepare(app: &App, spec: &ClusterSpec, more: &[ImageName]) -> Result<()> {
    let (facts, images, stores) = (facts(app), images_of(spec, more), app.host.stores());
    // `up` reports an unknown image. Do not make the user install packages or wait for other images first.
    if images.iter().all(|image| would_fetch(app, image) || stores.contains(image).unwrap_or(false)) {
        let needs = if !app.host.site_for(spec).controls(Capability::Machines) {
            Needs::default()
        } else {
            preflight::needs(spec, &facts)
        };
        let needs = with_builds(app, needs, &images)?;
        preflight::require(&app.host, facts, &needs)?;
        images.iter().try_for_each(|image| missing::ensure(app, image))?;
        missing::ensure_release(app, spec)?;
        warn_of_old_containerd(app, spec);
    }
    join_session(app, spec)
}

/// Pulls or builds the missing built-in images of a cluster whose nodes do not run on this host.
pub fn ensure_images(app: &App, spec: &ClusterSpec) -> Result<()> {
    let images = images_to_fetch(app, spec, &[]);
    if !images.is_empty() {
        preflight::require(&app.host, facts(app), &with_builds(app, Needs::default(), &images)?)?;
    }
    images.iter().try_for_each(|image| missing::ensure(app, image))
}

fn warn_of_old_containerd(app: &App, spec: &ClusterSpec) {
    let Some(version) = spec.resolve().iter().filter_map(|node| spec.kubernetes_version(node)).max() else {
        return;
    };
    // `up` reports an image that cannot be read.
    let Ok((_, image)) = app.host.stores().of(&spec.image).and_then(|store| store.manifest(&spec.image))
    else {
        return;
    };
    if let Some(problem) =
        image.packages.get("containerd").and_then(|found| containerd::check(found, version.minor()))
    {
        app.output.print_err(format_args!("warning: image {}: {problem}", spec.image));
    }
}

/// Joins the rootless session, unless the nodes are on bare metal and reached through this host's own network.
pub fn join_session(app: &App, spec: &ClusterSpec) -> Result<()> {
    if !app.host.site_for(spec).controls(Capability::Machines) { Ok(()) } else { app.join_session() }
}
