//! Gets a built-in image that is in no store, or the Kubernetes release that a cluster needs. This module reads the
//! settings and shows progress, and [`acquire`] makes the choices.

use super::{build, pull};
use crate::{
    cli::App,
    error::{Error, Result, ResultExt},
    input::read_text,
    version,
};
use std::time::Instant;
use stead_cluster_file::ClusterSpec;
use stead_core::{ImageName, ParseError, SpecError};
use stead_image::{
    BuildOutcome, BuildRequest, ImageError, Progress, Store,
    acquire::{self, Attempt, Sources},
    builtin,
    kubernetes::release,
};
use stead_spec::{config::Config, oci::Reference, programs::kubernetes::Mirror};

/// Returns whether [`ensure`] would pull or build the image.
pub fn would_fetch(app: &App, name: &ImageName) -> bool {
    builtin::contains(name.as_str()) && !app.host.stores().contains(name).unwrap_or(true)
}

/// Returns whether [`ensure`] would build the image, because it is missing and there is no registry to pull it from.
pub fn would_build(app: &App, name: &ImageName) -> Result<bool> {
    Ok(would_fetch(app, name) && reference(app, name)?.is_none())
}

/// Downloads the release in `kubernetes.version`, unless it is cached or the image has it. Does nothing while the image
/// is missing.
pub fn ensure_release(app: &App, spec: &ClusterSpec) -> Result<()> {
    if would_fetch(app, &spec.image) {
        return Ok(());
    }
    let missing = stead_cluster::preflight::missing_releases(&app.host, spec)?;
    missing.iter().try_for_each(|version| download_release(app, version))
}

fn download_release(app: &App, version: &stead_spec::programs::kubernetes::KubernetesVersion) -> Result<()> {
    let mirror = mirror(app)?;
    let store = app.host.store()?;
    let started = Instant::now();
    app.output.print_err(format_args!("downloading Kubernetes {version} from {mirror}"));
    build::with_spinner(app, |show| {
        release::fetch(&store, version, &mirror, &mut |progress| match progress {
            // Without a terminal, print each file and each retry, but not the sizes.
            Progress::Note { text, .. }
                if !app.context.terminals.stderr && !text.contains(": downloaded ") =>
            {
                app.output.print_err(format_args!("  {text}"));
            }
            other => show(other),
        })
    })?;
    let seconds = started.elapsed().as_secs_f64();
    app.output.print_err(format_args!("Kubernetes {version} downloaded and verified ({seconds:.1} s)"));
    Ok(())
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
    let store = app.host.store()?;
    let started = Instant::now();
    let sources = sources(app, name)?;
    let verb = if try_pull(app, &store, name, &sources)? {
        "pulled"
    } else {
        app.output.print_err(format_args!("building image {name}; this happens once and takes minutes"));
        let outcome =
            build_image(app, &store, name, &sources).context(format!("cannot build image {name}"))?;
        outcome.warnings.iter().for_each(|text| app.output.print_err(format_args!("warning: {text}")));
        "built"
    };
    app.output.print_err(format_args!("image {name} {verb} ({:.1} s)", started.elapsed().as_secs_f64()));
    Ok(())
}

/// Returns where [`ensure`] would get the image. An invalid mirror is only a warning, because compiling needs none.
pub fn sources(app: &App, name: &ImageName) -> Result<Sources> {
    let warn = |error: &Error| {
        app.output.print_err(format_args!(
            "warning: {}; {name} is compiled instead of downloaded",
            error.message()
        ));
    };
    Ok(Sources::new(name, reference(app, name)?, || mirror(app).inspect_err(warn).ok()))
}

fn build_image(app: &App, store: &Store, name: &ImageName, sources: &Sources) -> Result<BuildOutcome> {
    let mut request = BuildRequest::builtin(name.as_str(), app.host.stead_node());
    request.stead = Some(app.host.exe.clone());
    let build = |request: &BuildRequest| build::with_bar(app, store, request);
    let Some(releases) = &sources.releases else { return Ok(build(&request)?) };
    let warn = |text: &str| app.output.print_err(format_args!("warning: {text}"));
    match acquire::build_from_releases(store, releases, &request, &warn, build)? {
        Attempt::Done(outcome) => Ok(outcome),
        Attempt::Interrupted(reason) => Err(Error::failed_hint(
            reason,
            format!(
                "run the command again to resume the downloads, or compile the image with `stead image build {name}`"
            ),
        )),
        Attempt::Corrupt(reason) => {
            let hint = format!("check the mirror, or compile the image with `stead image build {name}`");
            Err(Error::bad_input_hint(reason, hint))
        }
        Attempt::Unavailable(reason) => {
            app.output.print_err(format_args!(
                "warning: {reason}\ncompiling {name} from source instead, which takes up to twenty CPU-minutes; \
                 to download it now, press Ctrl-C, fix the cause and rerun; to download it later, first run `stead image rm {name}`"
            ));
            Ok(build(&request)?)
        }
    }
}

fn mirror(app: &App) -> Result<Mirror> {
    let variable = ("STEAD_KUBERNETES_MIRROR", app.context.kubernetes_mirror.as_deref());
    let configured =
        setting(app, variable, ("kubernetes_mirror", |config| config.kubernetes_mirror), str::parse)?;
    Ok(configured.unwrap_or_default())
}

/// Returns false if no registry can supply the image.
fn try_pull(app: &App, store: &Store, name: &ImageName, sources: &Sources) -> Result<bool> {
    let Some(reference) = &sources.registry else { return Ok(false) };
    let pulled = pull::with_progress(app, store, reference, Some(name));
    match acquire::check_pull(store, reference, name, pulled)? {
        Attempt::Done(()) => Ok(true),
        Attempt::Unavailable(reason) | Attempt::Interrupted(reason) => {
            app.output.print_err(format_args!("warning: cannot pull image {name}: {reason}"));
            Ok(false)
        }
        Attempt::Corrupt(reason) => Err(Error::failed_hint(
            format!("cannot pull image {name}: {reason}"),
            "fix the registry, or set STEAD_IMAGE_REGISTRY to an empty value to build the image instead",
        )),
    }
}

/// Returns the image's reference in the configured registry, or `None` if pulling is not configured.
pub fn reference(app: &App, name: &ImageName) -> Result<Option<Reference>> {
    let in_registry = |registry: &str| stead_spec::config::builtin_reference(registry, name, version::NUMBER);
    let variable = ("STEAD_IMAGE_REGISTRY", app.context.image_registry.as_deref());
    Ok(setting(app, variable, ("image_registry", |config| config.image_registry), in_registry)?.flatten())
}

/// Parses a setting from its environment variable, or else from the first configuration file that has its key.
fn setting<T>(
    app: &App,
    (variable, value): (&str, Option<&str>),
    (key, read): (&str, fn(Config) -> Option<String>),
    parse: impl Fn(&str) -> Result<T, ParseError>,
) -> Result<Option<T>> {
    if let Some(value) = value {
        return parse(value).map(Some).map_err(|e| Error::bad_input(format!("{variable}: {e}")));
    }
    for path in app.context.config_files.iter().filter(|path| path.exists()) {
        let (file, text) = read_text(app, path)?;
        if let Some(value) = read(Config::from_yaml(&file, &text)?) {
            return Ok(Some(
                parse(&value).map_err(|e| SpecError::for_key(&file, &text, key, e.to_string()))?,
            ));
        }
    }
    Ok(None)
}
