//! Turns a compose file into a cluster for `stead up` and `stead test`.

use super::preflight;
use crate::{
    cli::App,
    compose_file::ComposeFile,
    error::{Error, Result},
};
use stead_cluster::{
    Record,
    state::volumes::{self, StoredVolume},
    up::UpRequest,
};
use stead_compose::{Probe, Project, Purpose, SKIP_VARIABLE, Storage};
use stead_core::{KeyError, NodeName, SpecError, redaction::Redactor};
use stead_machine::backend;
use stead_spec::Backend;

/// How many warnings get their lines. Finding one parses the file again.
const MAX_LOCATED: usize = 50;

/// A compose file's cluster, whose images are in the store.
pub struct Converted {
    pub request: UpRequest,
    pub probes: Vec<Probe>,
    /// The longest time that a health check allows for a start.
    pub start_period_us: u64,
}

impl ComposeFile<'_> {
    pub fn warn(&self, app: &App) {
        for file in self.project.overrides() {
            app.output.print_err(format_args!("note: merged {file} into {}", self.name));
        }
        self.print_warnings(app, &self.project.warnings);
    }

    /// Returns the project's values, without the secrets among them.
    pub fn values(&self) -> serde_json::Value {
        let mut redactor = Redactor::default();
        self.project.secrets.iter().for_each(|secret| redactor.learn(secret));
        for service in &self.project.services {
            let args = service.build.iter().flat_map(|build| &build.args);
            service
                .environment
                .iter()
                .chain(args)
                .for_each(|(name, value)| redactor.learn_variable(name, value));
        }
        let mut values = serde_json::json!(self.project);
        // A password such as `postgres` must not be removed from names and paths, which would also give it away.
        for service in values["services"].as_array_mut().into_iter().flatten() {
            for key in ["build", "entrypoint", "command", "environment", "post_start", "health"] {
                redactor.messages(&mut service[key]);
            }
            let mounts = service["mounts"].as_array_mut().into_iter().flatten();
            mounts
                .filter_map(|mount| mount.pointer_mut("/source/inline"))
                .for_each(|file| redactor.messages(file));
        }
        values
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
        for (index, (warning, others)) in groups.into_iter().enumerate() {
            let warning = match index < MAX_LOCATED {
                true => self.project.locate(warning.clone()),
                false => SpecError::for_key(self.name, "", &warning.key, &warning.reason),
            };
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
                "to keep the data, use the earlier COMPOSE_PROFILES, STEAD_SKIP and number of replicas. To delete it, run `stead up` \
                 with `--erase {}`",
                erase.iter().map(ToString::to_string).chain(names).collect::<Vec<_>>().join(",")
            ),
        ))
    }

    pub fn convert(&self, app: &App, purpose: Purpose) -> Result<Converted> {
        let volumes = volumes::root(&app.context.absolute(&app.host.user_dir));
        let storage = Storage { purpose, volumes: &volumes, directory: &self.directory };
        let mut project = self.with_existing_volumes(app, storage)?;
        let backend = *project.backend.get_or_insert_with(|| default_backend(app));
        refuse_other_system(&project)?;
        let images = self.images(app, backend)?;
        let spec = project.cluster(&images, storage).map_err(|error| project.locate(error))?;
        Ok(Converted {
            request: UpRequest { spec, base_dir: self.directory.clone() },
            probes: project.probes(&images),
            start_period_us: project.start_period_us(&images),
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

    pub(super) fn error(&self, key: &str, reason: String) -> Error {
        self.project.locate(KeyError::new(key, reason)).into()
    }
}

/// Services share the host's kernel if they can, as they do with Docker.
fn default_backend(app: &App) -> Backend {
    let facts = preflight::facts(app);
    let shares_kernel = |it: &Backend| {
        !it.has_kernel() && it.supports_mounts() && backend::unmet_requirements(*it, &facts).is_empty()
    };
    backend::ALL.iter().copied().find(shares_kernel).unwrap_or_else(|| backend::choose(&facts).backend)
}

/// Names everything that Stead cannot reproduce at once, before any image is fetched.
fn refuse_other_system(project: &Project) -> Result<()> {
    let (mut names, errors): (Vec<&str>, Vec<KeyError>) = project.refusals().into_iter().unzip();
    if errors.is_empty() {
        return Ok(());
    }
    names.dedup();
    let lines = errors.into_iter().take(MAX_LOCATED).map(|error| project.locate(error).to_string());
    let which = if names.len() == 1 { "that service" } else { "those services" };
    Err(Error::bad_input_hint(
        Vec::from_iter(lines).join("\n"),
        format!("to run the project without {which}, add `--set {SKIP_VARIABLE}={}`", names.join(",")),
    ))
}
