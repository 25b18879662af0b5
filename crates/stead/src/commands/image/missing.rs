//! Gets a built-in image that is in no store: from the configured registry if possible, otherwise from its recipe.

use super::{build, pull};
use crate::{
    cli::App,
    error::{Error, Result, ResultExt},
    input::read_text,
    version,
};
use std::time::Instant;
use stead_image::{BuildRequest, ImageError, Store, builtin, builtin_recipe, transfer::Cause};
use stead_model::{ImageName, SpecError, config::Config, oci::Reference};

/// Returns whether [`ensure`] would pull or build the image.
pub fn would_fetch(app: &App, name: &ImageName) -> bool {
    builtin::contains(name.as_str()) && !app.host.stores().contains(name).unwrap_or(true)
}

/// Pulls or builds a built-in image that is missing. Fails if the image exists, but is for another architecture.
pub fn ensure(app: &App, name: &ImageName) -> Result<()> {
    if !would_fetch(app, name) {
        // The caller reports any other problem with the image.
        return match app.host.stores().of(name).and_then(|store| store.native_manifest(name)) {
            Err(error @ ImageError::Architecture { .. }) => Err(error.into()),
            _ => Ok(()),
        };
    }
    let (store, started) = (app.host.store()?, Instant::now());
    let is_pulled = match reference(app, name)? {
        Some(reference) => try_pull(app, &store, &reference, name)?,
        None => false,
    };
    if !is_pulled {
        app.output.print_err(format_args!("building image {name}; this happens once and takes minutes"));
        let mut request = BuildRequest::builtin(name.as_str(), app.host.exe.with_file_name("stead-node"));
        request.stead = Some(app.host.exe.clone());
        let outcome = build::with_bar(app, &store, &request).context(format!("cannot build image {name}"))?;
        outcome.warnings.iter().for_each(|text| app.output.print_err(format_args!("warning: {text}")));
    }
    let (verb, seconds) = (if is_pulled { "pulled" } else { "built" }, started.elapsed().as_secs_f64());
    app.output.print_err(format_args!("image {name} {verb} ({seconds:.1} s)"));
    Ok(())
}

/// Returns false if the registry cannot supply the image. Corrupt data and a wrong image are errors, because building
/// would hide them.
fn try_pull(app: &App, store: &Store, reference: &Reference, name: &ImageName) -> Result<bool> {
    let fail = |reason: String| {
        let hint =
            "fix the registry, or set STEAD_IMAGE_REGISTRY to an empty value to build the image instead";
        Err(Error::failed_hint(format!("cannot pull image {name}: {reason}"), hint))
    };
    match pull::with_progress(app, store, reference, Some(name)) {
        Ok(_) => {}
        Err(error) if error.cause() == Cause::Corrupt => return fail(stead_os::chain(&error)),
        Err(error) => {
            app.output
                .print_err(format_args!("warning: cannot pull image {name}: {}", stead_os::chain(&error)));
            return Ok(false);
        }
    }
    let (_, found) = store.manifest(name)?;
    if builtin_recipe(name.as_str())
        .is_some_and(|it| (it.kind, it.system.engine) != (found.kind, found.engine))
    {
        store.remove(name)?;
        return fail(format!("{reference} is the image {}, which has another kind or engine", found.name));
    }
    Ok(true)
}

/// Returns the image's reference in the configured registry, or `None` if pulling is not configured.
pub fn reference(app: &App, name: &ImageName) -> Result<Option<Reference>> {
    let in_registry =
        |registry: &str| stead_model::config::builtin_reference(registry, name, version::NUMBER);
    if let Some(registry) = &app.context.image_registry {
        return in_registry(registry).map_err(|e| Error::bad_input(format!("STEAD_IMAGE_REGISTRY: {e}")));
    }
    for path in app.context.config_files.iter().filter(|path| path.exists()) {
        let (file, text) = read_text(app, path)?;
        if let Some(registry) = Config::from_yaml(&file, &text)?.image_registry {
            let at_key = |e: stead_model::ParseError| {
                SpecError::for_key(&file, &text, "image_registry", e.to_string())
            };
            return Ok(in_registry(&registry).map_err(at_key)?);
        }
    }
    Ok(None)
}
