//! Interprets the argument of `stead machine run` that says what to boot.

use crate::{
    cli::App,
    commands::image::{missing, pull},
    error::{Error, Result, ResultExt},
};
use std::{fs::File, io, os::unix::fs::FileTypeExt, path::Path};
use stead_core::ImageName;
use stead_image::{builtin_recipe, digest};
use stead_spec::{
    MachineFile,
    machine::DiskArg,
    oci::Reference,
    recipe::{OciBase, RecipeKind},
};
use stead_standalone::{is_boot_disk, parse_container_reference};

/// Makes `file` boot the image, container image, disk or kernel that `what` names.
pub(super) fn select(app: &App, what: &str, dry_run: bool, file: &mut MachineFile) -> Result<()> {
    (file.image, file.container, file.kernel) = (None, None, None);
    let here = |path: &Path| app.context.absolute(path);
    let path = here(what.as_ref());
    // A file takes precedence over a built-in image that is not in the store yet.
    let builtin = builtin_recipe(what).filter(|_| !path.exists());
    if let Some(recipe) = builtin.as_ref().filter(|it| it.kind == RecipeKind::Container && !dry_run) {
        missing::ensure(app, &recipe.name)?;
    }
    let name = what.parse::<ImageName>().ok();
    if let Some(name) =
        name.filter(|name| is_stored(app, name) || builtin.is_some_and(|it| it.kind == RecipeKind::Node))
    {
        select_image(app, name, file);
    } else if what == "-" {
        if app.context.terminals.stdin {
            let hint = "run `docker save IMAGE | stead machine run -`";
            return Err(Error::bad_input_hint("stdin is a terminal, not a container image", hint));
        }
        file.container = Some(spool(app, "stdin", &mut io::stdin().lock())?);
    } else if path.metadata().is_ok_and(|found| found.file_type().is_fifo()) {
        file.container =
            Some(spool(app, what, &mut File::open(&path).input_context(format!("cannot read {what}"))?)?);
    } else if let Some(container) = parse_container_reference(what, here) {
        file.container = Some(container);
    } else if is_boot_disk(&path) {
        file.disks.insert(0, DiskArg { path, ..DiskArg::default() });
    } else if path.exists() {
        file.kernel = Some(path);
    } else if let Some(reference) = registry_reference(what, |first| here(first.as_ref()).exists()) {
        select_image(app, pulled(app, &reference, dry_run)?, file);
    } else {
        return Err(Error::bad_input_hint(
            format!("image or file {what} not found"),
            "list the images with `stead image ls`, or pass the path of a container image or kernel, or \
             REGISTRY/NAME:TAG",
        ));
    }
    Ok(())
}

fn is_stored(app: &App, name: &ImageName) -> bool {
    app.host.stores().contains(name).unwrap_or(false)
}

/// Selects a node image by its name, or a container image by its archive in the store.
fn select_image(app: &App, name: ImageName, file: &mut MachineFile) {
    let archive = app.host.stores().of(&name).ok().and_then(|store| {
        let path = store.blob(&store.manifest(&name).ok()?.1.container?.archive.digest);
        Some(OciBase { path: path.display().to_string(), reference: None })
    });
    match archive {
        Some(archive) => file.container = Some(archive),
        None => file.image = Some(name),
    }
}

/// Copies a container image from a pipe into the user's private store.
fn spool(app: &App, label: &str, stream: &mut dyn io::Read) -> Result<OciBase> {
    let path = app.standalone_host().container_store()?.spool(label, stream)?;
    parse_container_reference(&path.to_string_lossy(), Path::to_path_buf).ok_or_else(|| {
        Error::bad_input_hint(
            format!("{label} is not a container image"),
            "only an OCI archive or the output of `docker save` can be read from a pipe",
        )
    })
}

/// Parses a reference that names its registry. A mistyped file name must not cause a download, so short names are
/// rejected, as are those that start with a local directory.
fn registry_reference(text: &str, is_local: impl Fn(&str) -> bool) -> Option<Reference> {
    let (host, _) = text.split_once('/').filter(|(host, _)| !is_local(host))?;
    text.parse::<Reference>().ok().filter(|found| found.repository.split('/').next() == Some(host))
}

/// Returns the name under which the store has the image, after pulling it if necessary. The name depends on the whole
/// reference, so no other image is replaced.
fn pulled(app: &App, reference: &Reference, dry_run: bool) -> Result<ImageName> {
    let last = reference.repository.rsplit('/').next().unwrap_or_default();
    let stem: String = last.chars().filter(char::is_ascii_alphanumeric).take(24).collect();
    let hash = digest::of_bytes(reference.to_string().as_bytes());
    let name = ImageName::new(format!("pulled-{stem}-{}", &hash.hex()[..12]))?;
    if !is_stored(app, &name) {
        if dry_run {
            let hint = format!("run `stead image pull {reference} --name {name}`, or omit --dry-run");
            return Err(Error::bad_input_hint(format!("{reference} has not been pulled yet"), hint));
        }
        pull::with_progress(app, &app.host.store()?, reference, Some(&name))?;
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_references_with_a_registry_are_pulled() {
        let is_pulled = |text| registry_reference(text, |first| first == "images.d").is_some();
        assert!(["registry.example/a/b:1", "localhost:5000/b:1"].into_iter().all(is_pulled));
        let files = ["alpine.tar:v1", "out/alpine.tar:v1", "images.d/alpine.tar:v1", "./a:1", "/tmp/a:1"];
        assert!(!files.into_iter().any(is_pulled));
    }
}
