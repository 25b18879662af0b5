//! Finds or builds the container image of each service, and builds a node image from it.

use crate::{
    cli::App,
    commands::image::{build, missing},
    compose_file::ComposeFile,
    error::{Error, Result, ResultExt},
};
use std::{
    collections::BTreeMap,
    io::Write,
    path::{Path, PathBuf},
    time::Instant,
};
use stead_cluster::access::containers::{BuildRequest, ContainerEngine};
use stead_compose::{Build, PullPolicy, Service};
use stead_core::ImageName;
use stead_image::build::container_node::{self, Kernel, Origin};
use stead_os::chain;
use stead_spec::{Backend, oci::Reference, program::NodeImage};

/// The image from which nodes that are VMs get their kernel.
const KERNEL_IMAGE: &str = "base";

impl ComposeFile<'_> {
    /// Returns the node images by the names of the services.
    pub(super) fn images(&self, app: &App, backend: Backend) -> Result<BTreeMap<String, NodeImage>> {
        let kernel = backend.has_kernel().then(|| kernel(app)).transpose()?;
        let mut running = Vec::from_iter(self.project.services.iter().filter(|service| service.replicas > 0));
        // A service may use the image that another one builds.
        running.sort_by_key(|service| service.build.is_none());
        let mut by_reference: BTreeMap<&str, NodeImage> = BTreeMap::new();
        let mut images = BTreeMap::new();
        for service in running {
            if !by_reference.contains_key(service.image.as_str()) {
                by_reference.insert(&service.image, self.node_image(app, service, kernel.as_ref())?);
            }
            images.insert(service.name.clone(), by_reference[service.image.as_str()].clone());
        }
        Ok(images)
    }

    fn node_image(&self, app: &App, service: &Service, kernel: Option<&Kernel>) -> Result<NodeImage> {
        let origin = self.find_image(app, service)?;
        let may_build = service.build.as_ref().filter(|_| matches!(origin, Origin::Registry { .. }));
        match (convert(app, service, origin, kernel), may_build) {
            (Err(error), Some(build)) => {
                app.output.print_err(format_args!("note: {}", error.message()));
                convert(app, service, self.build(app, service, build)?, kernel)
            }
            (result, _) => result,
        }
    }

    /// Looks for a path, and then in Stead's store, the container engines and the registry.
    fn find_image(&self, app: &App, service: &Service) -> Result<Origin<'static>> {
        let name = &service.image;
        let invalid = |reason: String| self.error(&format!("services.{}.image", service.name), reason);
        // No reference starts like this.
        if name.starts_with(['.', '/']) {
            let path = self.directory.join(name).canonicalize();
            return path.map(Origin::Path).map_err(|error| invalid(format!("cannot read {name}: {error}")));
        }
        let has_version = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
        let name = if has_version { name.clone() } else { format!("{name}:latest") };
        let reference: Reference = name.parse().map_err(|error| invalid(format!("{error}")))?;
        if service.pull_policy == PullPolicy::Always {
            return Ok(Origin::Registry { reference, refresh: true });
        }
        match &stored_archives(app, &reference)?[..] {
            [] => {}
            [(archive, _)] => return Ok(Origin::Path(archive.clone())),
            [(_, first), (_, second), ..] => {
                return Err(invalid(format!(
                    "the images {first} and {second} are both named {name}; remove one with `stead image rm`"
                )));
            }
        }
        // The builder's cache makes this quick, and an image from before the last edit would be another system.
        if let Some(build) = service.build.as_ref().filter(|_| service.pull_policy == PullPolicy::Build) {
            return self.build(app, service, build);
        }
        let mut reasons = Vec::new();
        for engine in ContainerEngine::ALL {
            match in_engine(engine, &name) {
                Ok(origin) => return Ok(origin),
                Err(reason) => reasons.push(reason),
            }
        }
        match (service.pull_policy, &service.build) {
            (PullPolicy::Never, Some(build)) => self.build(app, service, build),
            (PullPolicy::Never | PullPolicy::Build, None) => {
                Err(invalid(format!("{name} must be built first ({})", reasons.join("; "))))
            }
            _ => Ok(Origin::Registry { reference, refresh: false }),
        }
    }

    fn build(&self, app: &App, service: &Service, build: &Build) -> Result<Origin<'static>> {
        let mut reasons = Vec::new();
        let is_usable =
            |engine: &ContainerEngine| engine.check().map_err(|reason| reasons.push(reason)).is_ok();
        let Some(engine) = ContainerEngine::ALL.into_iter().find(is_usable) else {
            let reason = format!("no program can build the image ({})", reasons.join("; "));
            return Err(Error::bad_input_hint(
                self.error(&format!("services.{}.build", service.name), reason).message(),
                "install Docker, Podman or Buildah, for example with `apt install buildah`",
            ));
        };
        let failed = format!("cannot build the image of service {}", service.name);
        let write = |text: &String| {
            let mut file = tempfile::NamedTempFile::new()?;
            file.write_all(text.as_bytes()).map(|()| file)
        };
        let inline = build.dockerfile_inline.as_ref().map(write).transpose().context(failed.clone())?;
        let is_local = self.directory.join(&build.context).is_dir();
        let named = build
            .dockerfile
            .as_ref()
            .map(|name| Path::new(if is_local { build.context.as_str() } else { "" }).join(name));
        let request = BuildRequest {
            name: &service.image,
            directory: &self.directory,
            context: &build.context,
            dockerfile: inline.as_ref().map(|file| file.path()).or(named.as_deref()),
            args: &build.args,
            options: &build.options,
        };
        app.output.print_err(format_args!("building image {} with {}", service.image, engine.name()));
        engine.build(&request).map_err(std::io::Error::other).context(failed.clone())?;
        in_engine(engine, &service.image).map_err(std::io::Error::other).context(failed)
    }
}

fn in_engine(engine: ContainerEngine, name: &str) -> std::result::Result<Origin<'static>, String> {
    let (id, name) = (engine.image_id(name)?, name.to_owned());
    let export = move |archive: &Path| engine.save(&name, archive).map_err(|error| chain(&error));
    Ok(Origin::Engine { id, export: Box::new(export) })
}

fn convert(app: &App, service: &Service, origin: Origin<'_>, kernel: Option<&Kernel>) -> Result<NodeImage> {
    let began = Instant::now();
    let source = match &origin {
        Origin::Path(_) => "this host's files",
        Origin::Registry { .. } => "its registry",
        Origin::Engine { .. } => "the container engine's store",
    };
    let store = app.host.store()?;
    let stead_node = app.host.stead_node();
    let built = build::with_spinner(app, |progress| {
        container_node::build_node(&store, &service.image, origin, &stead_node, kernel, progress)
    });
    let image = built.context(format!("cannot get image {} of service {}", service.image, service.name))?;
    let seconds = began.elapsed().as_secs_f64();
    app.output
        .print_err(format_args!("image {} is {}, from {source} ({seconds:.1} s)", service.image, image.name));
    Ok(image)
}

/// Returns the different archives to which `stead image build` has given this name, each with the name of its image.
fn stored_archives(app: &App, reference: &Reference) -> Result<Vec<(PathBuf, ImageName)>> {
    let mut found = BTreeMap::new();
    let stores = app.host.stores();
    let wanted = reference.to_string();
    for image in stores.readable()? {
        let is_native = image.manifest.architecture == stead_image::architecture();
        if let Some(container) = image.manifest.container.filter(|it| is_native && it.names.contains(&wanted))
        {
            let archive = stores.of(&image.name)?.blob(&container.archive.digest);
            found.entry(container.archive.digest.to_string()).or_insert((archive, image.name));
        }
    }
    Ok(found.into_values().collect())
}

fn kernel(app: &App) -> Result<Kernel> {
    let image = ImageName::new(KERNEL_IMAGE)?;
    missing::ensure(app, &image)?;
    Ok(Kernel { store: app.host.stores().of(&image)?.dir().to_owned(), image })
}
