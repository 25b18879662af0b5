//! The `stead image` commands, one per file, and their shared helpers.

pub mod build;
mod build_log;
mod disk;
mod export;
mod gc;
mod import;
mod import_linuxkit;
mod iso;
mod kernel;
mod load;
mod ls;
pub mod missing;
pub mod pull;
mod push;
mod pxe;
mod recipes;
mod rm;
mod rootfs;
mod save;
mod show;
mod transfer;

use crate::{
    cli::{App, command_group},
    error::{Error, Result},
    output,
};
use std::path::PathBuf;
use stead_core::ImageName;
use stead_image::store;
use stead_spec::Manifest;

command_group! {
    /// Build and manage images and kernels.
    Image {
        Build(build::Build),
        Recipes(recipes::Recipes),
        Ls(ls::Ls),
        Show(show::Show),
        Rm(rm::Rm),
        Gc(gc::Gc),
        Load(load::Load),
        Export(export::Export),
        Push(push::Push),
        Pull(pull::Pull),
        Save(save::Save),
        Import(import::Import),
        Disk(disk::Disk),
        Iso(iso::Iso),
        Pxe(pxe::Pxe),
        Rootfs(rootfs::Rootfs),
        ImportLinuxkit(import_linuxkit::ImportLinuxkit),
        Kernel(kernel::Kernel),
    }
}

/// Returns the path and size of a container image's archive in the store.
fn archive(app: &App, name: &ImageName) -> Result<(PathBuf, u64)> {
    let store = app.host.stores().of(name)?;
    let (_, manifest) = store.manifest(name)?;
    let archive = manifest.container.map(|container| container.archive).ok_or_else(|| {
        Error::bad_input_hint(
            format!("image {name} is not a container image"),
            format!(
                "container images are built from recipes with `kind: container`; `stead image save {name}` writes \
                 an image of any kind to a file"
            ),
        )
    })?;
    Ok((store.blob(&archive.digest), archive.size.0))
}

/// Formats the files of an image as a table.
fn describe(manifest: &Manifest) -> String {
    let rows: Vec<Vec<String>> = store::artifacts(manifest)
        .into_iter()
        .map(|(label, a)| vec![format!("  {label}"), output::size(a.size.0), a.digest.short().to_owned()])
        .collect();
    let keeps_node = manifest.boot.as_ref().is_some_and(|boot| boot.keeps_stead_node);
    let note = if keeps_node { "  nodes always boot with this image's stead-node\n" } else { "" };
    output::table(&["  FILE", "SIZE", "DIGEST"], &rows) + note
}
