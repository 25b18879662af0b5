//! Decides where each mount of a service is stored, and which mounts have the same files.

use super::{Images, Purpose, Storage};
use crate::{Mount, MountSource, Project, Service, read::label};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    path::{Component, Path, PathBuf},
};
use stead_spec::node::{HOST_FILES, SECRET_FILES, SHARED_FILES, Sharing, Volume};

/// An anonymous volume that another service mounts gets the key `ROLE.lent-TARGET`.
const LENT: &str = ".lent-";
const MAX_LABEL_BYTES: usize = 100;

/// The mounts of all services, including those of their images and of `volumes_from`.
pub(super) struct Volumes<'a> {
    project: &'a Project,
    storage: Storage<'a>,
    /// By the names of the services.
    mounts: BTreeMap<&'a str, Vec<Mount>>,
    /// In a test: the names of the volumes that several mounts have, each with its number.
    shared_volumes: BTreeMap<String, usize>,
    /// The same for the host's paths. None is below another.
    shared_paths: BTreeMap<PathBuf, usize>,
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
        let lends =
            |service: &Service| name.starts_with(&self.volume_name(&format!("{}{LENT}", service.role)));
        let mut mounts = self.services.iter().flat_map(|service| &service.mounts);
        mounts.any(|it| matches!(&it.source, MountSource::Volume(Some(key)) if self.volume_name(key) == name))
            || self.services.iter().any(lends)
    }

    /// Like [`Self::mounts_volume`], for a volume with `external: true`. That key changes a volume's default name, so the
    /// name that the volume had without it counts too.
    pub fn has_external_volume(&self, name: &str) -> bool {
        let mut keys = self.volumes.iter().filter(|(_, volume)| volume.is_external).map(|(key, _)| key);
        keys.any(|key| self.volume_name(key) == name || format!("{}_{key}", self.name) == name)
    }

    /// Returns a service's mounts. `earlier` has those of the services that it depends on.
    fn all_mounts(
        &self,
        service: &Service,
        images: &Images,
        earlier: &BTreeMap<&str, Vec<Mount>>,
    ) -> Vec<Mount> {
        let mut mounts = service.mounts.clone();
        let mut add = |mount: Mount| {
            if mounts.iter().all(|own| Path::new(&own.target) != Path::new(&mount.target)) {
                mounts.push(mount);
            }
        };
        for (lender, is_read_only) in service.volumes_from.iter().rev() {
            let lent = earlier.get(lender.as_str()).into_iter().flatten();
            for mount in
                lent.filter(|mount| !matches!(mount.source, MountSource::Tmpfs(_) | MountSource::Inline(_)))
            {
                add(Mount { read_only: mount.read_only || *is_read_only, ..mount.clone() });
            }
        }
        let of_image = images.get(&service.name).into_iter().flat_map(|image| &image.settings.volumes);
        for target in of_image.filter(|target| Volume::check_target(target).is_ok()) {
            add(Mount::new(target, MountSource::Volume(None)));
        }
        let is_lender =
            self.services.iter().flat_map(|other| &other.volumes_from).any(|(name, _)| *name == service.name);
        for mount in mounts.iter_mut().filter(|mount| is_lender && mount.source == MountSource::Volume(None))
        {
            let key = format!("{}{LENT}{}", service.role, label(&mount.target, MAX_LABEL_BYTES));
            mount.source = MountSource::Volume(Some(key));
        }
        mounts
    }
}

impl Mount {
    /// Returns the absolute path of a bind mount's source, without `.` and `..`.
    fn host_path(&self, storage: Storage<'_>) -> Option<PathBuf> {
        let (MountSource::Host(path) | MountSource::Missing(path)) = &self.source else { return None };
        let mut normal = PathBuf::new();
        for part in storage.directory.join(path).components() {
            if part == Component::ParentDir { _ = normal.pop() } else { normal.push(part) }
        }
        Some(normal)
    }
}

impl<'a> Volumes<'a> {
    pub fn plan(project: &'a Project, images: &Images, storage: Storage<'a>) -> Self {
        let mut mounts = BTreeMap::new();
        for service in &project.services {
            let own = project.all_mounts(service, images, &mounts);
            mounts.insert(service.name.as_str(), own);
        }
        let mut plan =
            Self { project, storage, mounts, shared_volumes: BTreeMap::new(), shared_paths: BTreeMap::new() };
        if storage.purpose == Purpose::Test {
            plan.find_shared();
        }
        plan
    }

    /// Everything else is on the disk of its one user, where the faults reach it.
    fn find_shared(&mut self) {
        let mut volumes: BTreeMap<String, u32> = BTreeMap::new();
        // Each path has its number of users, and whether one of them writes.
        let mut paths: BTreeMap<PathBuf, (u32, bool)> = BTreeMap::new();
        for service in self.project.services.iter().filter(|service| service.replicas > 0) {
            for mount in &self.mounts[service.name.as_str()] {
                if let MountSource::Volume(Some(key)) = &mount.source {
                    // Only a shared volume can be mounted in part.
                    let users = service.replicas + u32::from(mount.subpath.is_some());
                    *volumes.entry(self.project.volume_name(key)).or_default() += users;
                } else if let Some(path) = mount.host_path(self.storage) {
                    let (users, is_written) = paths.entry(path).or_default();
                    (*users, *is_written) = (*users + service.replicas, *is_written || !mount.read_only);
                }
            }
        }
        // A directory comes right before everything below it.
        let mut groups: Vec<(PathBuf, u32, bool)> = Vec::new();
        for (path, (users, is_written)) in paths {
            match groups.last_mut().filter(|(top, ..)| path.starts_with(top)) {
                Some(group) => (group.1, group.2) = (group.1 + users, group.2 || is_written),
                None => groups.push((path, users, is_written)),
            }
        }
        let shared = volumes.into_iter().filter(|(_, users)| *users > 1).map(|(name, _)| name);
        self.shared_volumes = shared.zip(1..).collect();
        let shared = groups.into_iter().filter(|(_, users, is_written)| *users > 1 && *is_written);
        self.shared_paths = shared.map(|(path, ..)| path).zip(self.shared_volumes.len() + 1..).collect();
    }

    /// Converts a service's mounts, and adds the host's files that they need to the cluster's `mounts`.
    pub fn of(&self, service: &Service, host_mounts: &mut Vec<Value>) -> Vec<Volume> {
        let convert = |(index, mount): (usize, &Mount)| {
            let mut volume = Volume {
                target: mount.target.clone(),
                read_only: mount.read_only,
                subpath: mount.subpath.clone(),
                no_copy: mount.no_copy,
                ..Volume::default()
            };
            match &mount.source {
                MountSource::Tmpfs(options) => (volume.tmpfs, volume.options) = (true, options.clone()),
                MountSource::Inline(file) => volume.file = Some(file.clone()),
                _ => {}
            }
            let (mut on_host, shared) = (self.host_files(&mount.source), self.shared(mount));
            if let Some((_, Some(top))) = &shared {
                on_host = self.exists(top).then(|| (top.display().to_string(), None));
                let part = mount
                    .host_path(self.storage)
                    .and_then(|path| Some(path.strip_prefix(top).ok()?.to_owned()));
                volume.subpath = part.map(|part| part.display().to_string()).filter(|part| !part.is_empty());
            }
            // Under `up`, the directory exists the next time, which must not change the node.
            volume.no_copy |=
                self.storage.purpose == Purpose::Test && matches!(mount.source, MountSource::Missing(_));
            if let Some((source, sharing)) = on_host {
                let is_secret = matches!(mount.source, MountSource::Secret(_));
                let target = format!("{}/{index}", if is_secret { SECRET_FILES } else { HOST_FILES });
                // Any node may have to fill a named volume from its image.
                let read_only = sharing.is_none() || (sharing == Some(Sharing::Bind) && mount.read_only);
                host_mounts.push(json!({ "source": source, "target": target, "read_only": read_only, "nodes": [service.role] }));
                (volume.source, volume.sharing) = (Some(target), sharing);
            }
            if let Some((number, _)) = shared {
                volume.initial = volume.source.replace(format!("{SHARED_FILES}/{number}"));
                volume.sharing = Some(Sharing::Cluster);
            }
            volume
        };
        self.mounts[service.name.as_str()].iter().enumerate().map(convert).collect()
    }

    /// Returns the number of the shared volume that has a mount's files, and the host's path that the volume stands for.
    fn shared(&self, mount: &Mount) -> Option<(usize, Option<&Path>)> {
        if let MountSource::Volume(Some(key)) = &mount.source {
            return Some((*self.shared_volumes.get(&self.project.volume_name(key))?, None));
        }
        let path = mount.host_path(self.storage)?;
        let (top, number) = path.ancestors().find_map(|top| self.shared_paths.get_key_value(top))?;
        Some((*number, Some(top)))
    }

    /// `top` is the source of some mount.
    fn exists(&self, top: &Path) -> bool {
        let mut existing =
            self.mounts.values().flatten().filter(|mount| matches!(mount.source, MountSource::Host(_)));
        existing.any(|mount| mount.host_path(self.storage).is_some_and(|path| path == top))
    }

    /// Returns the path on this host that a mount needs, if any.
    fn host_files(&self, source: &MountSource) -> Option<(String, Option<Sharing>)> {
        let is_external = |key: &str| self.project.volumes.get(key).is_some_and(|volume| volume.is_external);
        let directory = |key: &str| self.project.volume_directory(key, self.storage);
        match (source, self.storage.purpose) {
            (MountSource::Config(path) | MountSource::Secret(path), _)
            | (MountSource::Host(path), Purpose::Test) => Some((path.clone(), None)),
            (MountSource::Host(path) | MountSource::Missing(path), Purpose::Up) => {
                Some((path.clone(), Some(Sharing::Bind)))
            }
            (MountSource::Volume(Some(key)), Purpose::Up) => {
                let sharing = if is_external(key) { Sharing::External } else { Sharing::Named };
                Some((directory(key).display().to_string(), Some(sharing)))
            }
            (MountSource::Volume(Some(key)), Purpose::Test) if is_external(key) => {
                Some((directory(key).join(Sharing::DATA).display().to_string(), None))
            }
            (
                MountSource::Volume(_)
                | MountSource::Missing(_)
                | MountSource::Inline(_)
                | MountSource::Tmpfs(_),
                _,
            ) => None,
        }
    }
}
