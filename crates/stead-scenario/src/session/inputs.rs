//! Lists what the result of a set-up or a survey depends on, so that a later test can check whether it is still valid.
//!
//! A command can read any file, so every file in the scenario's directory counts, unless it is known to be only for the runs.

use super::opaque;
use crate::{Experiment, file::Command, output::MARKER};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};
use stead_cluster::Host;
use stead_image::digest;

/// A directory with more entries takes too long to compare.
const MAX_FILES: usize = 100_000;
const MAX_HASHED_BYTES: u64 = 64 << 20;
/// Tools write these while they run.
const IGNORED_NAMES: [&str; 5] = [".git", "__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache"];

/// A shell or sudo changes these between two commands.
const IGNORED_VARIABLES: [&str; 7] = ["_", "COLUMNS", "LINES", "OLDPWD", "PWD", "SHLVL", "SUDO_COMMAND"];

/// A fingerprint of each input, by its description.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Inputs(BTreeMap<String, String>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Setup,
    Survey,
}

impl Inputs {
    /// `scenario_file` is left out, because its relevant keys count. The error says why the inputs are not all known.
    pub fn observe(
        host: &Host,
        experiment: &Experiment,
        scenario_file: &Path,
        stage: Stage,
    ) -> Result<Self, String> {
        let Experiment { scenario, cluster, directory, .. } = experiment;
        let mut inputs = Self::default();
        inputs.add_value("the cluster", &cluster.spec);
        inputs.add_value("`setup`", &scenario.setup);
        inputs.add_value("Stead's program", &fs::metadata(&host.exe).ok().as_ref().map(stamp));
        for (image, digest) in host.pins.iter() {
            inputs.add_value(&format!("image {image}"), digest);
        }
        // A command on this host can install any image of the store.
        if scenario.setup.iter().any(|command| command.node.is_none()) {
            let images = host.stores().readable().map_err(|error| stead_os::chain(&error))?;
            images.iter().for_each(|image| inputs.add_value(&format!("image {}", image.name), &image.digest));
        }

        let mut of_runs: Vec<Command> =
            scenario.workload.iter().filter_map(|workload| workload.command()).collect();
        let random = scenario.random.iter().flat_map(|random| &random.commands);
        of_runs.extend(random.map(|command| Command { run: command.run.clone(), node: None }));
        let (mut roots, unknown) = opaque::inspect(directory, &scenario.setup);
        if let Some(reason) = unknown {
            return Err(reason);
        }
        let mut skipped = BTreeSet::from([scenario_file.to_owned()]);
        if stage == Stage::Survey {
            let workloads = Vec::from_iter(
                scenario
                    .workload
                    .iter()
                    .map(|workload| (workload.name(), &workload.run, &workload.node, &workload.ports)),
            );
            inputs.add_value("`workload`", &workloads);
            inputs.add_value("`random`", &(&scenario.random, &scenario.targets));
            roots.extend(named_paths(directory, &of_runs));
        } else {
            // The programs of the runs do not affect the set-up, unless it names them too.
            of_runs.extend_from_slice(&scenario.checks.commands);
            let clients = named_paths(directory, &of_runs).into_iter();
            skipped.extend(clients.filter(|path| path.is_file() && !roots.contains(path)));
        }
        // Without commands on this host, only what the cluster file names can matter.
        if !scenario.setup.is_empty() || !of_runs.is_empty() {
            roots.extend(directory.canonicalize());
            // One fingerprint for all, because that of a single variable would reveal a short secret.
            let is_relevant =
                |(name, _): &(OsString, _)| IGNORED_VARIABLES.iter().all(|ignored| name != ignored);
            let variables = BTreeSet::from_iter(std::env::vars_os().filter(is_relevant));
            inputs.add_value("an environment variable", &variables);
        }
        roots.extend(cluster_files(experiment, true));
        let is_complete = inputs.add_files(roots, &skipped);
        is_complete
            .then_some(inputs)
            .ok_or_else(|| "the scenario's directory has too many files to compare".to_owned())
    }

    /// Observes the files that each run reads again: those of the cluster, and the programs of the workloads.
    pub fn of_runs(experiment: &Experiment) -> Self {
        let mut inputs = Self::default();
        inputs.add_files(files_of_runs(experiment), &BTreeSet::new());
        inputs
    }

    /// Describes the first input that differs.
    pub fn change_since(&self, earlier: &Self) -> Option<String> {
        let mut names = self.0.keys().chain(earlier.0.keys());
        names.find(|name| self.0.get(*name) != earlier.0.get(*name)).map(|name| format!("{name} has changed"))
    }

    fn add_value(&mut self, name: &str, value: &impl Serialize) {
        let json = serde_json::to_vec(value).unwrap_or_default();
        self.0.insert(name.to_owned(), digest::of_bytes(&json).to_string());
    }

    /// Follows links to files, but not to directories. Returns false at the limit.
    fn add_files(&mut self, roots: BTreeSet<PathBuf>, skipped: &BTreeSet<PathBuf>) -> bool {
        let mut pending = Vec::from_iter(roots);
        for _ in 0..MAX_FILES {
            let Some(path) = pending.pop() else { return true };
            let is_ignored =
                path.file_name().is_some_and(|name| IGNORED_NAMES.iter().any(|ignored| name == *ignored));
            let Ok(metadata) = fs::metadata(&path) else { continue };
            if is_ignored || skipped.contains(&path) {
                continue;
            }
            if metadata.is_file() {
                self.0.insert(path.display().to_string(), stamp(&metadata));
            } else if !path.is_symlink() && !path.join(MARKER).exists() {
                pending.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
            }
        }
        false
    }
}

/// The time of the last change of the inode, unlike that of the contents, cannot be set back.
fn stamp(metadata: &fs::Metadata) -> String {
    format!("{} {}.{}", metadata.len(), metadata.ctime(), metadata.ctime_nsec())
}

/// Returns the existing paths that the commands on this host name.
fn named_paths(directory: &Path, commands: &[Command]) -> BTreeSet<PathBuf> {
    let on_host = commands.iter().filter(|command| command.node.is_none());
    on_host.flat_map(|command| opaque::named_paths(directory, &command.run)).collect()
}

fn cluster_files(Experiment { cluster, .. }: &Experiment, with_writable_mounts: bool) -> BTreeSet<PathBuf> {
    let mounts = cluster.spec.mounts.iter().filter(|mount| mount.read_only || with_writable_mounts);
    let paths = cluster
        .spec
        .files()
        .into_iter()
        .map(|(_, path)| path)
        .chain(mounts.map(|mount| mount.source.clone()));
    paths.filter_map(|path| cluster.base_dir.join(path).canonicalize().ok()).collect()
}

/// A workload may also name files that it writes, so only its first one counts, which is usually its program.
fn files_of_runs(experiment: &Experiment) -> BTreeSet<PathBuf> {
    let on_host = experiment.scenario.workload.iter().filter(|workload| workload.node.is_none());
    let programs = on_host.filter_map(|workload| {
        let words = workload.run.as_ref()?.split_whitespace().take_while(|word| !word.contains('>'));
        words
            .filter_map(|word| experiment.directory.join(word).canonicalize().ok())
            .find(|path| path.is_file())
    });
    programs.chain(cluster_files(experiment, false)).collect()
}

/// Returns the digest of each image, and of each of [`files_of_runs`] that all users can read. The digest of a private file
/// could reveal a short secret.
pub(super) fn digests(host: &Host, experiment: &Experiment) -> BTreeMap<String, String> {
    let mut digests: BTreeMap<String, String> =
        host.pins.iter().map(|(image, digest)| (format!("image {image}"), digest.to_string())).collect();
    for path in files_of_runs(experiment) {
        let is_public =
            |file: fs::Metadata| file.is_file() && file.mode() & 0o004 != 0 && file.len() <= MAX_HASHED_BYTES;
        if path.metadata().is_ok_and(is_public)
            && let Ok(contents) = fs::read(&path)
        {
            digests.insert(path.display().to_string(), digest::of_bytes(&contents).to_string());
        }
    }
    digests
}

/// Returns a host on which the names of the experiment's images keep their current builds.
pub fn pin_images(host: &Host, experiment: &Experiment) -> Host {
    let build_of = |image: &_| host.stores().of(image).and_then(|store| store.manifest(image)).ok();
    let pins = experiment
        .images()
        .into_iter()
        .filter_map(|image| build_of(&image).map(|(digest, _)| (image, digest)));
    Host { pins: std::sync::Arc::new(pins.collect()), ..host.selecting(experiment.scenario.select.as_ref()) }
}
