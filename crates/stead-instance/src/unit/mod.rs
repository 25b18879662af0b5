//! A unit is an instance with its local custom volumes. It is moved, replicated and backed up as a whole.
//!
//! | module | purpose |
//! |---|---|
//! | [`names`] | names the copies of a unit |
//! | [`point`] | pauses a unit, so that all its disks are from one moment |
//! | [`outage`] | distinguishes a dead member from one that is busy with a transfer |
//! | [`copies`] | gives a copy settings with which it cannot disturb its original, and deletes copies |
//! | [`record`], [`replica`] | creates and refreshes a replica, and records its recovery point |
//! | [`schedule`] | says when a replica or a backup is due, and when it is late |
//! | [`promotion`] | replaces a lost instance with its replica, and keeps the diverged original |

pub mod copies;
pub mod outage;
pub mod point;
pub mod promotion;
pub mod record;
pub mod replica;
pub mod schedule;

pub use crate::copy_names as names;

use crate::{project_of, protection::Storage, volumes::VolumeError};
use stead_core::{Failure, FailureKind, format::FormatError};
use stead_incus::{
    Client, Error,
    requests::disks::{Disk, DiskKind},
    types::{Instance, Volume},
};

#[derive(Debug, thiserror::Error)]
pub enum UnitError {
    #[error(transparent)]
    Engine(Box<Error>),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The text continues a sentence about the instance.
    #[error("{0}")]
    Refused(String),
    #[error("{0} has restarted, which can damage an unsynced copy")]
    Restarted(String),
    #[error("{0} went offline")]
    Offline(String),
    #[error("cannot read the record of {name}")]
    Record {
        name: String,
        #[source]
        source: FormatError,
    },
}

impl From<Error> for UnitError {
    fn from(error: Error) -> Self {
        Self::Engine(Box::new(error))
    }
}

impl Failure for UnitError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Engine(source) => source.failure_kind(),
            Self::Volume(source) => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Engine(source) => source.hint(),
            Self::Volume(source) => source.hint(),
            _ => None,
        }
    }
}

#[derive(Debug, Clone)]
pub struct Unit {
    pub instance: Instance,
    pub root: Disk,
    pub volumes: Vec<(Disk, Volume)>,
}

impl Unit {
    pub async fn fetch(client: &Client, storage: &Storage, instance: &Instance) -> Result<Self, UnitError> {
        let mut volumes = Vec::new();
        for disk in storage.volumes_of(instance) {
            let missing = || UnitError::Refused(format!("its {disk} does not exist"));
            let volume = client.custom_volume(&disk).await?.ok_or_else(missing)?;
            volumes.push((disk, volume));
        }
        let root =
            storage.root_of(instance).ok_or_else(|| UnitError::Refused("it has no root disk".into()))?;
        Ok(Self { instance: instance.clone(), root, volumes })
    }

    /// Returns the root disk, followed by the volumes.
    pub fn disks(&self) -> Vec<Disk> {
        std::iter::once(&self.root).chain(self.volumes.iter().map(|(disk, _)| disk)).cloned().collect()
    }

    /// Returns the disks of the copy `name` on `member`, in the order of [`Self::disks`].
    pub fn disks_of_copy(&self, name: &str, member: &str) -> Vec<Disk> {
        let volumes =
            self.volumes.iter().map(|(disk, _)| disk.at(&names::volume_name(name, &disk.name), member));
        std::iter::once(self.root.at(name, member)).chain(volumes).collect()
    }
}

/// Returns why `volume`, which `instance` uses, cannot follow the instance to another member.
pub fn tie(instance: &Instance, volume: &Volume) -> Option<String> {
    let other = volume.used_by.iter().find_map(|url| {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let project = query.split('&').find_map(|pair| pair.strip_prefix("project=")).unwrap_or("default");
        match path.strip_prefix("/1.0/").and_then(|rest| rest.split_once('/')) {
            Some(("instances", name)) if name == instance.name && project == project_of(instance) => None,
            Some(("instances", name)) => Some(format!("the instance {name} uses it too")),
            // The engines then refuse to delete a volume of that name on any member.
            Some(("profiles", name)) => {
                Some(format!("the profile {name} attaches it; attach it to the instance instead"))
            }
            _ => Some("the server uses it too".to_owned()),
        }
    })?;
    Some(format!("its volume {} must stay on {}, because {other}", volume.name, instance.location))
}

impl Storage {
    fn driver_of(&self, pool: &str) -> String {
        self.pools
            .iter()
            .find(|known| known.name == pool)
            .map(|known| known.driver.clone())
            .unwrap_or_default()
    }

    /// Returns why the instance's project would keep a replica from being promoted, and a backup from being imported. Both
    /// set `volatile` keys.
    pub fn restriction(&self, instance: &Instance) -> Option<String> {
        let project = self.projects.iter().find(|project| project.name == project_of(instance))?;
        let key = format!("restricted.{}s.lowlevel", instance.kind);
        let is_forbidden =
            project.is("restricted") && project.config.get(&key).is_none_or(|value| value != "allow");
        is_forbidden.then(|| {
            format!(
                "the engine cannot restore a copy in the restricted project {}, unless it has {key}=allow",
                project.name
            )
        })
    }

    pub fn root_of(&self, instance: &Instance) -> Option<Disk> {
        let pool = instance.root_pool()?;
        Some(Disk {
            kind: if instance.kind == "virtual-machine" {
                DiskKind::VirtualMachine
            } else {
                DiskKind::Container
            },
            project: project_of(instance).to_owned(),
            name: instance.name.clone(),
            member: instance.location.clone(),
            pool: pool.to_owned(),
            driver: self.driver_of(pool),
        })
    }

    /// Returns the custom volume that an instance of `project` on `member` finds under this name.
    pub fn volume(&self, project: &str, member: &str, pool: &str, name: &str) -> Disk {
        let has_own = self.projects.iter().any(|p| p.name == project && p.is("features.storage.volumes"));
        Disk {
            kind: DiskKind::Custom,
            project: if has_own { project } else { "default" }.to_owned(),
            name: name.to_owned(),
            member: member.to_owned(),
            pool: pool.to_owned(),
            driver: self.driver_of(pool),
        }
    }

    /// Returns the custom volumes of the instance's unit.
    pub fn volumes_of(&self, instance: &Instance) -> Vec<Disk> {
        let own = instance.own_volumes(|pool| self.shared.contains(pool));
        own.iter()
            .map(|(pool, name)| self.volume(project_of(instance), &instance.location, pool, name))
            .collect()
    }
}

/// Returns the dataset of a disk's pool on its member, or an empty text unless the pool uses ZFS.
pub async fn dataset(client: &Client, disk: &Disk) -> Result<String, Error> {
    if disk.driver != "zfs" {
        return Ok(String::new());
    }
    let request = stead_incus::requests::storage::pool(&disk.pool).query("target", &disk.member);
    let mut pool: stead_incus::types::StoragePool = client.fetch(&request).await?;
    Ok(pool.config.remove("zfs.pool_name").unwrap_or(pool.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_of_one_instance_follows_it() {
        let instance = Instance { name: "db".into(), project: "shop".into(), ..Instance::default() };
        let tie = |used_by: &[&str]| {
            tie(
                &instance,
                &Volume { used_by: used_by.iter().map(|url| (*url).into()).collect(), ..Volume::default() },
            )
        };
        assert_eq!(tie(&["/1.0/instances/db?project=shop"]), None);
        assert!(
            tie(&["/1.0/instances/db?project=shop", "/1.0/instances/db"]).unwrap().contains("uses it too")
        );
        assert!(tie(&["/1.0/profiles/pg?project=shop"]).unwrap().contains("profile pg"));
        assert!(tie(&["/1.0"]).unwrap().contains("the server"));
    }
}
