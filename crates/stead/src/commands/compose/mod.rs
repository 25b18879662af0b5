//! Turns a compose file into a cluster for `stead up` and `stead test`: builds a node image for each of its container
//! images.

use super::{
    image::{build, missing},
    preflight,
};
use crate::{
    cli::App,
    compose_file::ComposeFile,
    error::{Error, Result, ResultExt},
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Instant,
};
use stead_cluster::{
    Record,
    access::containers::ContainerEngine,
    state::volumes::{self, StoredVolume},
    up::UpRequest,
};
use stead_compose::{Probe, Project, PullPolicy, Purpose, Service, Storage};
use stead_core::{ImageName, KeyError, NodeName, SpecError};
use stead_image::build::container_node::{self, Kernel, Origin};
use stead_machine::backend;
use stead_os::chain;
use stead_spec::{oci::Reference, program::NodeImage};

/// The image from which nodes that are VMs get their kernel.
const KERNEL_IMAGE: &str = "base";
/// How many warnings get their lines. Finding one parses the file again.
const MAX_LOCATED: usize = 50;

/// A compose file's cluster, whose images are in the store.
pub struct Converted {
    pub request: UpRequest,
    pub probes: Vec<Probe>,
}

impl ComposeFile<'_> {
    pub fn warn(&self, app: &App) {
        self.print_warnings(app, &self.project.warnings);
    }

    /// A warning that many keys have is printed once.
    fn print_warnings(&self, app: &App, warnings: &[KeyError]) {
        let mut groups: Vec<(&KeyError, usize)> = Vec::new();
        for warning in warnings {
            match groups.iter().position(|(first, _)| first.reason == warning.reason) {
                Some(index) => groups[index].1 += 1,
                None => groups.push((warning, 0)),
            }
        }
        for (index, (KeyError { key, reason }, others)) in groups.into_iter().enumerate() {
            let text = if index < MAX_LOCATED && !key.is_empty() { self.text } else { "" };
            let warning = SpecError::for_key(self.name, text, key, reason);
            let more = if others > 0 { format!(" (and {others} more like it)") } else { String::new() };
            app.output.print_err(format_args!("warning: {warning}{more}"));
        }
    }

    /// Fails if the cluster or its volumes belong to another project.
    pub fn refuse_other_owner(&self, app: &App) -> Result<()> {
        let Project { name, is_named, .. } = &self.project;
        let Some(other) = self.origin().other_owner(&app.host, name, *is_named)? else { return Ok(()) };
        Err(Error::bad_input_hint(
            format!(
                "cluster {name} or its volumes belong to the project {} in {}",
                other.project,
                other.directory.display()
            ),
            format!(
                "give this project another `name` in its file; to take over the other one, set `name: {}`",
                other.project
            ),
        ))
    }

    /// Fails if `stead up` would delete the disk of a container that the file still has, unless `erase` names its node.
    pub fn refuse_erasure(&self, app: &App, erase: &[NodeName]) -> Result<()> {
        let Some(record) = Record::load(&app.host.layout(&self.project.name))? else { return Ok(()) };
        let (mut names, mut list) = (Vec::new(), String::new());
        for node in record.spec.resolve().into_iter().filter(|node| !erase.contains(&node.name)) {
            if let Some(reason) = self.project.reason_for_missing(&node.name, &node.role) {
                list += &format!("\n- {}, because {reason}", node.name);
                names.push(node.name.to_string());
            }
        }
        if names.is_empty() {
            return Ok(());
        }
        Err(Error::bad_input_hint(
            format!("these nodes would be deleted with their disks and anonymous volumes:{list}"),
            format!(
                "to keep the data, use the earlier COMPOSE_PROFILES and number of replicas. To delete it, run `stead up` \
                 with `--erase {}`",
                erase.iter().map(ToString::to_string).chain(names).collect::<Vec<_>>().join(",")
            ),
        ))
    }

    pub fn convert(&self, app: &App, purpose: Purpose) -> Result<Converted> {
        let storage = Storage { purpose, volumes: &volumes::root(&app.context.absolute(&app.host.user_dir)) };
        let project = self.with_existing_volumes(app, storage)?;
        let mut by_reference: BTreeMap<&str, NodeImage> = BTreeMap::new();
        let mut images = BTreeMap::new();
        for service in self.project.services.iter().filter(|service| service.replicas > 0) {
            if !by_reference.contains_key(service.image.as_str()) {
                by_reference.insert(&service.image, self.build_image(app, service)?);
            }
            images.insert(service.name.clone(), by_reference[service.image.as_str()].clone());
        }
        let spec = project.cluster(&images, storage).map_err(|error| self.error(&error.key, error.reason))?;
        Ok(Converted {
            request: UpRequest { spec, base_dir: self.directory.clone() },
            probes: self.project.probes(&images),
        })
    }

    /// Refuses a missing external volume. A test replaces it with a new one.
    fn with_existing_volumes(&self, app: &App, storage: Storage<'_>) -> Result<Project> {
        let mut project = self.project.clone();
        for (name, volume) in project.volumes.iter_mut().filter(|(_, volume)| volume.is_external) {
            let data = StoredVolume(self.project.volume_directory(name, storage)).data();
            if data.is_dir() {
                continue;
            }
            let key = format!("volumes.{name}.external");
            let reason = format!("{} does not exist", data.display());
            if storage.purpose == Purpose::Up {
                return Err(Error::bad_input_hint(
                    self.error(&key, reason).message(),
                    "create that directory, and copy the volume's files into it; Stead does not use Docker's volumes",
                ));
            }
            volume.is_external = false;
            project
                .test_warnings
                .push(KeyError { key, reason: format!("{reason}, so a new volume takes its place") });
        }
        if storage.purpose == Purpose::Test {
            self.print_warnings(app, &project.test_warnings);
        }
        Ok(project)
    }

    fn error(&self, key: &str, reason: String) -> Error {
        SpecError::for_key(self.name, self.text, key, reason).into()
    }

    fn build_image(&self, app: &App, service: &Service) -> Result<NodeImage> {
        let began = Instant::now();
        let origin = self.find_image(app, service)?;
        let source = match &origin {
            Origin::Path(_) => "this host's files",
            Origin::Registry { .. } => "its registry",
            Origin::Engine { .. } => "the container engine's store",
        };
        let kernel = kernel(app)?;
        let store = app.host.store()?;
        let stead_node = app.host.stead_node();
        let built = build::with_spinner(app, |progress| {
            container_node::build_node(&store, &service.image, origin, &stead_node, kernel.as_ref(), progress)
        });
        let image =
            built.context(format!("cannot get image {} of service {}", service.image, service.name))?;
        let seconds = began.elapsed().as_secs_f64();
        app.output.print_err(format_args!(
            "image {} is {}, from {source} ({seconds:.1} s)",
            service.image, image.name
        ));
        Ok(image)
    }

    /// Looks for a path, and then in Stead's store, Docker, Podman and the registry.
    fn find_image<'s>(&self, app: &App, service: &'s Service) -> Result<Origin<'s>> {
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
        let mut reasons = Vec::new();
        for engine in ContainerEngine::ALL {
            match engine.image_id(&name) {
                Ok(id) => {
                    let export =
                        move |archive: &Path| engine.save(&name, archive).map_err(|error| chain(&error));
                    return Ok(Origin::Engine { id, export: Box::new(export) });
                }
                Err(reason) => reasons.push(reason),
            }
        }
        match service.pull_policy {
            PullPolicy::Never => Err(invalid(format!("{name} must be built first ({})", reasons.join("; ")))),
            _ => Ok(Origin::Registry { reference, refresh: false }),
        }
    }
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

/// Returns `None` if the nodes will share this host's kernel.
fn kernel(app: &App) -> Result<Option<Kernel>> {
    if !backend::choose(&preflight::facts(app)).backend.has_kernel() {
        return Ok(None);
    }
    let image = ImageName::new(KERNEL_IMAGE)?;
    missing::ensure(app, &image)?;
    Ok(Some(Kernel { store: app.host.stores().of(&image)?.dir().to_owned(), image }))
}
