//! Lists what the result of a set-up or a survey depends on, so that a later test can check whether it is still valid.
//!
//! A command can read any file, so every file in the scenario's directory counts, unless it is known to be only for the runs.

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
/// Tools write these while they run.
const IGNORED_NAMES: [&str; 5] = [".git", "__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache"];

/// A shell or sudo changes these between two commands.
const IGNORED_VARIABLES: [&str; 7] = ["_", "COLUMNS", "LINES", "OLDPWD", "PWD", "SHLVL", "SUDO_COMMAND"];

/// A fingerprint of each input, by its description.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Inputs(BTreeMap<String, String>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Setup,
    Survey,
}

impl Inputs {
    /// `scenario_file` is left out, because its relevant keys count. Returns `None` if there are too many files.
    pub fn observe(host: &Host, experiment: &Experiment, scenario_file: &Path, stage: Stage) -> Option<Self> {
        let Experiment { scenario, cluster, directory, .. } = experiment;
        let mut inputs = Self::default();
        inputs.add_value("the cluster", &cluster.spec);
        inputs.add_value("`setup`", &scenario.setup);
        inputs.add_value("Stead's program", &fs::metadata(&host.exe).ok().as_ref().map(stamp));
        let roles = cluster.spec.roles.values().filter_map(|role| role.image.as_ref());
        for image in roles.chain([&cluster.spec.image]) {
            let manifest = host.stores().of(image).and_then(|store| store.manifest(image));
            inputs.add_value(&format!("image {image}"), &manifest.ok().map(|(digest, _)| digest));
        }

        let mut of_runs: Vec<Command> =
            scenario.workload.iter().filter_map(|workload| workload.command()).collect();
        let random = scenario.random.iter().flat_map(|random| &random.commands);
        of_runs.extend(random.map(|command| Command { run: command.run.clone(), node: None }));
        let mut roots = named_paths(directory, &scenario.setup);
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
            roots.insert(directory.canonicalize().ok()?);
            // One fingerprint for all, because that of a single variable would reveal a short secret.
            let is_relevant =
                |(name, _): &(OsString, _)| IGNORED_VARIABLES.iter().all(|ignored| name != ignored);
            let variables = BTreeSet::from_iter(std::env::vars_os().filter(is_relevant));
            inputs.add_value("an environment variable", &variables);
        }
        let of_cluster = cluster.spec.files().into_iter().chain(cluster.spec.mount_sources());
        roots.extend(of_cluster.filter_map(|(_, path)| cluster.base_dir.join(path).canonicalize().ok()));
        inputs.add_files(roots, &skipped).then_some(inputs)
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

/// Returns the existing paths that the commands on this host name, also as in `--values=FILE`.
fn named_paths(directory: &Path, commands: &[Command]) -> BTreeSet<PathBuf> {
    let on_host = commands.iter().filter(|command| command.node.is_none());
    let words = on_host.flat_map(|command| command.run.split(is_separator)).filter(|word| !word.is_empty());
    let paths = words.filter_map(|word| directory.join(word).canonicalize().ok());
    // A directory such as /tmp or /dev is where a command works, and not what it reads.
    paths.filter(|path| path.is_file() || (path.is_dir() && path.components().count() > 2)).collect()
}

fn is_separator(character: char) -> bool {
    character.is_whitespace() || "\"'=<>;&|(),".contains(character)
}
