//! Reads the top-level `volumes`, and decides where each mount of a service is stored.

use super::{
    Mount, MountSource, Project, Service,
    entry::{Entry, Result},
};
use serde::Serialize;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};
use stead_core::KeyError;
use stead_spec::node::{HOST_FILES, SECRET_FILES, Sharing, Volume};

/// Leaves room for a cluster's name in a file name.
const MAX_NAME_BYTES: usize = 200;

/// An entry of the top-level `volumes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Definition {
    /// The name on this host, if it is not `PROJECT_KEY`.
    pub name: Option<String>,
    pub is_external: bool,
}

/// What a project's cluster is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Named volumes and bind mounts are files of this host.
    Up,
    /// Nodes write only to their own disks, so that faults reach all files and runs do not affect each other.
    Test,
}

/// Where a project's files are.
#[derive(Debug, Clone, Copy)]
pub struct Storage<'a> {
    pub purpose: Purpose,
    /// The absolute path of the directory that has a directory for each named volume.
    pub volumes: &'a Path,
}

pub(super) fn check_name(entry: &Entry<'_>, name: &str) -> Result<()> {
    let is_valid = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|char: char| char.is_ascii_alphanumeric())
        && name.chars().all(|char| char.is_ascii_alphanumeric() || "_.-".contains(char));
    if is_valid {
        return Ok(());
    }
    Err(entry.error(format!(
        "{name:?} is not a valid volume name; use at most {MAX_NAME_BYTES} letters, digits, '_', '.' and '-', and \
         start with a letter or a digit"
    )))
}

/// Returns the definitions of the volumes that the services use, by their keys.
pub(super) fn read(top: &Entry<'_>, services: &[Service]) -> Result<BTreeMap<String, Definition>> {
    let mounts =
        || services.iter().filter(|service| service.replicas > 0).flat_map(|service| &service.mounts);
    let mut definitions = BTreeMap::new();
    for (key, volume) in top.read("volumes", Entry::fields)?.unwrap_or_default() {
        if mounts().any(|mount| matches!(&mount.source, MountSource::Volume(Some(used)) if used == key)) {
            definitions.insert(key.to_owned(), definition(key, &volume)?);
        }
    }
    warn_of_copies(top, services);
    Ok(definitions)
}

fn definition(key: &str, volume: &Entry<'_>) -> Result<Definition> {
    let (is_external, own_name) = match volume.get("external") {
        // The form of version 2 of the format.
        Some(external) if external.is_mapping() => (true, external.get("name")),
        Some(external) => (external.flag()?, None),
        None => (false, None),
    };
    let mut name = is_external.then(|| key.to_owned());
    if let Some(entry) = volume.get("name").or(own_name) {
        check_name(&entry, name.insert(entry.text()?))?;
    }
    if let Some(driver) = volume.get("driver")
        && driver.text()? != "local"
    {
        driver.only_in_tests("volume drivers are not supported; use a bind mount");
    }
    if let Some(options) = volume.get("driver_opts") {
        options.only_in_tests("`driver_opts` is not supported; use a bind mount or `tmpfs`");
    }
    volume.warn_of_other_keys();
    Ok(Definition { name, is_external })
}

fn warn_of_copies(top: &Entry<'_>, services: &[Service]) {
    let mut users: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let mut written = BTreeSet::new();
    for service in services {
        for mount in &service.mounts {
            let (MountSource::Volume(Some(source))
            | MountSource::Host(source)
            | MountSource::Missing(source)) = &mount.source
            else {
                continue;
            };
            users.entry(source).or_default().insert(&service.name);
            written.extend((!mount.read_only).then_some(source.as_str()));
        }
    }
    for (source, users) in
        users.into_iter().filter(|(source, users)| users.len() > 1 && written.contains(source))
    {
        let key = format!("services.{}.volumes", users.first().copied().unwrap_or_default());
        let users = Vec::from_iter(users).join(", ");
        let reason =
            format!("{users} each get their own copy of {source}, and do not see each other's changes");
        top.reader.test_warnings.borrow_mut().push(KeyError::new(key, reason));
    }
}

impl Project {
    /// Returns the directory of the volume with this key.
    pub fn volume_directory(&self, key: &str, storage: Storage<'_>) -> PathBuf {
        storage.volumes.join(self.volume_name(key))
    }

    fn volume_name(&self, key: &str) -> String {
        let name = self.volumes.get(key).and_then(|definition| definition.name.clone());
        name.unwrap_or_else(|| format!("{}_{key}", self.name))
    }

    /// Returns whether an active service mounts the volume that has this name on the host.
    pub fn mounts_volume(&self, name: &str) -> bool {
        let mut mounts = self.services.iter().flat_map(|service| &service.mounts);
        mounts.any(|it| matches!(&it.source, MountSource::Volume(Some(key)) if self.volume_name(key) == name))
    }

    /// Like [`Self::mounts_volume`], for a volume with `external: true`. That key changes a volume's default name, so the
    /// name that the volume had without it counts too.
    pub fn has_external_volume(&self, name: &str) -> bool {
        let mut keys = self.volumes.iter().filter(|(_, volume)| volume.is_external).map(|(key, _)| key);
        keys.any(|key| self.volume_name(key) == name || format!("{}_{key}", self.name) == name)
    }

    /// Converts a service's mounts, and adds the host's files that they need to the cluster's `mounts`.
    pub(super) fn node_volumes(
        &self,
        service: &Service,
        storage: Storage<'_>,
        mounts: &mut Vec<Value>,
    ) -> Vec<Volume> {
        let convert = |(index, mount): (usize, &Mount)| {
            let mut volume = Volume {
                target: mount.target.clone(),
                read_only: mount.read_only,
                tmpfs: mount.source == MountSource::Tmpfs,
                ..Volume::default()
            };
            let Some((source, sharing)) = self.host_files(&mount.source, storage) else { return volume };
            let is_secret = matches!(mount.source, MountSource::Secret(_));
            let target = format!("{}/{index}", if is_secret { SECRET_FILES } else { HOST_FILES });
            let read_only = match sharing {
                None => true,
                Some(Sharing::Bind) => mount.read_only,
                // Any node may have to fill the volume from its image.
                Some(Sharing::Named | Sharing::External) => false,
            };
            mounts.push(
                json!({ "source": source, "target": target, "read_only": read_only, "nodes": [service.role] }),
            );
            (volume.source, volume.sharing) = (Some(target), sharing);
            volume
        };
        service.mounts.iter().enumerate().map(convert).collect()
    }

    /// Returns the path on this host that a mount needs, if any.
    fn host_files(&self, source: &MountSource, storage: Storage<'_>) -> Option<(String, Option<Sharing>)> {
        let is_external = |key: &str| self.volumes.get(key).is_some_and(|volume| volume.is_external);
        match (source, storage.purpose) {
            (MountSource::Config(path) | MountSource::Secret(path), _)
            | (MountSource::Host(path), Purpose::Test) => Some((path.clone(), None)),
            (MountSource::Host(path) | MountSource::Missing(path), Purpose::Up) => {
                Some((path.clone(), Some(Sharing::Bind)))
            }
            (MountSource::Volume(Some(key)), Purpose::Up) => {
                let sharing = if is_external(key) { Sharing::External } else { Sharing::Named };
                Some((self.volume_directory(key, storage).display().to_string(), Some(sharing)))
            }
            (MountSource::Volume(Some(key)), Purpose::Test) if is_external(key) => {
                Some((self.volume_directory(key, storage).join(Sharing::DATA).display().to_string(), None))
            }
            (MountSource::Volume(_) | MountSource::Missing(_) | MountSource::Tmpfs, _) => None,
        }
    }
}
