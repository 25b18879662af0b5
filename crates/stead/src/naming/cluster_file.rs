//! Finds the cluster that a cluster file stands for.
//!
//! The file's `name` is not enough: many files use `dev`, and `up --name` overrides it. The cluster's record must
//! therefore agree with the file.

use crate::{
    Context,
    compose_file::ComposeFile,
    error::{Error, Result, ResultExt},
    syntax::has_file_extension,
};
use std::path::Path;
use stead_cluster::{Host, Layout, Record};
use stead_cluster_file::{ClusterSpec, Role};
use stead_compose::is_compose_file;
use stead_core::{ClusterName, NodeName, parameters::Parameters, text::MAX_TEXT_BYTES};
use stead_files::input;
use stead_operations::archive;

/// Returns whether a word refers to a file. A valid cluster name never does, because it has no dot or slash.
pub(super) fn is_file(context: &Context, word: &Path) -> bool {
    has_file_extension(word)
        || (word.to_string_lossy().contains(['.', '/']) && context.absolute(word).is_file())
}

/// Returns the name in a cluster file. The cluster need not exist.
///
/// # Errors
/// Fails if the cluster was brought up from another directory, or if the file may belong to another cluster.
/// For a destructive command, also fails if it was created without a file, or has other settings.
pub fn resolve(context: &Context, host: &Host, file: &Path, is_destructive: bool) -> Result<ClusterName> {
    let shown = file.display().to_string();
    let path = context.absolute(file);
    let directory = path.parent().unwrap_or(&path);
    let text = input::read(&path, MAX_TEXT_BYTES as u64).and_then(input::decode);
    let text = text.input_context(format!("cannot read {shown}"))?;
    if is_compose_file(&text) {
        let file =
            ComposeFile::read(context, &shown, &text, &mut Parameters::default()).map_err(|error| {
                Error::bad_input_hint(
                    error.message(),
                    "give the cluster's name instead of the file; `stead ls` lists them",
                )
            })?;
        return of_compose_file(host, file);
    }
    let mut spec = ClusterSpec::from_yaml(&shown, &text)?;
    if let Some(home) = context.tilde(directory) {
        spec.expand_home(home);
    }
    let name = spec.name.clone();
    let layout = host.any_layout(&name);
    let refuse = |reason: &str| {
        Err(Error::bad_input_hint(
            format!("{shown} names cluster {name}, but that cluster {reason}"),
            format!(
                "check it with `stead status {name}`; if it is the right cluster, give its name instead of the file"
            ),
        ))
    };
    let Ok(Some(record)) = Record::load(&layout) else {
        return if is_destructive && layout.dir().exists() {
            refuse("has no readable record")
        } else {
            Ok(name)
        };
    };
    match file_directory(&record, &layout) {
        recorded if is_same_directory(recorded.unwrap_or(&record.base_dir), directory) => {}
        // A saved cluster may come from another host, whose directories mean nothing here.
        Some(recorded) if record.original_dir.is_none() => {
            return refuse(&format!("was brought up from a file in {}", recorded.display()));
        }
        _ if is_destructive => return refuse("was not last brought up from this file"),
        _ => {}
    }
    let is_same = has_settings(spec.clone(), &record);
    if !(is_same && spec.nodes == record.spec.nodes)
        && let Some(other) = renamed_cluster(host, &spec, directory)?
    {
        return refuse(&format!("differs from the file, which also fits cluster {other}"));
    }
    if is_destructive && !is_same { refuse("has other settings") } else { Ok(name) }
}

/// A compose file's settings depend on its images, so only the directory and the services are compared.
fn of_compose_file(host: &Host, file: ComposeFile<'_>) -> Result<ClusterName> {
    let name = file.project.name;
    let layout = host.any_layout(&name);
    let is_from_file = |record: Record| {
        let is_service = |role: &NodeName| file.project.services.iter().any(|service| service.role == *role);
        let is_container = |(name, role): (&NodeName, &Role)| role.container.is_some() && is_service(name);
        let has_services = !record.spec.roles.is_empty() && record.spec.roles.iter().all(is_container);
        has_services && is_same_directory(record.source_dir(), &file.directory)
    };
    if !layout.dir().exists() || Record::load(&layout).ok().flatten().is_some_and(is_from_file) {
        return Ok(name);
    }
    Err(Error::bad_input_hint(
        format!("{} names cluster {name}, but that cluster was not brought up from this file", file.name),
        format!(
            "check it with `stead status {name}`; if it is the right cluster, give its name instead of the file"
        ),
    ))
}

/// Returns the directory of the file that a cluster was last brought up from.
pub(super) fn file_directory<'a>(record: &'a Record, layout: &Layout) -> Option<&'a Path> {
    let directory = record.source_dir();
    // `stead create` records the root directory, and a restore by an earlier release only the cluster's own.
    (directory != "/" && !directory.starts_with(layout.dir())).then_some(directory)
}

pub(super) fn is_same_directory(a: &Path, b: &Path) -> bool {
    a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

/// Returns another cluster that `up --name` may have created from a file in this directory.
fn renamed_cluster(host: &Host, file: &ClusterSpec, directory: &Path) -> Result<Option<ClusterName>> {
    let fits = |record: Record| {
        is_same_directory(record.source_dir(), directory)
            && has_settings(ClusterSpec { name: record.spec.name.clone(), ..file.clone() }, &record)
    };
    let mut others = host.all_clusters()?.into_iter().filter(|name| *name != file.name);
    Ok(others.find(|name| Record::load(&host.any_layout(name)).ok().flatten().is_some_and(fits)))
}

/// Compares a file with a record, apart from what `cluster scale` changes, what `up` adapts to the host, and the paths
/// that a restore makes absolute.
pub(super) fn has_settings(mut file: ClusterSpec, record: &Record) -> bool {
    let recorded = &record.spec;
    if let Some(directory) = &record.original_dir {
        archive::resolve_shared_paths(&mut file, directory);
    }
    file.nodes = recorded.nodes.clone();
    for (network, adapted) in file.networks.iter_mut().zip(&recorded.networks) {
        network.mtu = network.mtu.or(adapted.mtu);
    }
    let _ = file.choose_engine_networks(record.engine, Some(recorded));
    if file != *recorded {
        let _ = file.remove_ipv6();
    }
    file == *recorded
}
