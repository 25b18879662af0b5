//! The record on a replica, which says whose it is and to which moment it can be rolled back.

use super::{Unit, UnitError, copies};
use crate::{power, project_of};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use stead_core::{
    engine_names::InstanceId,
    format::{self, Format, Stored},
    instance::{REPLICA_OF, UNIT},
};
use stead_incus::{
    Client,
    types::{Config, Instance},
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// The instance's name.
    pub of: String,
    /// The instance's [`UNIT`].
    pub unit: String,
    /// `None` until the first copy is complete and durable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point: Option<Point>,
    /// Set from the start of a promotion until its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promotion: Option<Promotion>,
}

impl Stored for Record {
    const FORMAT: Format = Format::implicit("replica record");
}

/// A recovery point that the replica has synced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Point {
    /// The name of the snapshots.
    pub name: String,
    /// A moment before the snapshots, by the operator's clock.
    pub taken: Timestamp,
    pub was_running: bool,
    /// The instance's own `boot.autostart`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autostart: Option<String>,
    /// A snapshot has neither profiles nor a description of its own.
    pub profiles: Vec<String>,
    pub description: String,
    pub layout: Layout,
    /// The user's snapshots that are older than the point: those of the root disk, and then those of each volume.
    pub snapshots: Vec<BTreeSet<String>>,
}

/// The settings of a unit's disks. A refresh does not update them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Layout {
    pub root: Config,
    pub volumes: Vec<RecordedVolume>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordedVolume {
    pub pool: String,
    pub name: String,
    pub config: Config,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Promotion {
    /// `None` if the instance no longer exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<Original>,
    /// The replica's name before the promotion.
    pub replica: String,
    pub start: bool,
    /// Whether the disks are rolled back and synced. The instance may have written to them since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rolled_back: bool,
}

/// The instance that a promotion replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Original {
    pub member: String,
    /// The name that it gets.
    pub diverged: String,
}

impl Layout {
    pub fn of(unit: &Unit) -> Self {
        let root = unit.instance.expanded_devices.values().find(|device| copies::is_root(device));
        let volumes = unit.volumes.iter().map(|(disk, volume)| RecordedVolume {
            pool: disk.pool.clone(),
            name: disk.name.clone(),
            config: copies::volume_settings(volume).config,
        });
        Self { root: root.cloned().unwrap_or_default(), volumes: volumes.collect() }
    }
}

impl Point {
    pub(super) fn new(unit: &Unit, snapshots: Vec<BTreeSet<String>>) -> Self {
        let taken = Timestamp::now();
        Self {
            name: super::point::name(taken),
            taken,
            was_running: power::is_running(&unit.instance),
            autostart: unit.instance.config.get(copies::AUTOSTART).cloned(),
            profiles: unit.instance.profiles.clone(),
            description: unit.instance.description.clone(),
            layout: Layout::of(unit),
            snapshots,
        }
    }

    /// Returns whether the disk with this index had `snapshot` when the point was complete.
    pub(super) fn includes(&self, disk: usize, snapshot: &str) -> bool {
        snapshot == self.name || self.snapshots.get(disk).is_some_and(|names| names.contains(snapshot))
    }
}

impl Record {
    /// Reads the record that `instance` has in the setting `key`.
    pub fn read(instance: &Instance, key: &str) -> Result<Option<Self>, UnitError> {
        let record = instance.config.get(key).map(format::decode).transpose();
        record.map_err(|source| UnitError::Record { name: instance.name.clone(), source })
    }

    pub(super) fn encode(&self) -> String {
        format::encode(self).expect("a replica record always serializes").to_string()
    }
}

/// A replica on a member that responds.
#[derive(Debug, Clone, PartialEq)]
pub struct Replica {
    pub instance: Instance,
    pub record: Record,
}

impl Replica {
    /// Returns the replicas among `all`, including those whose promotion is unfinished.
    pub fn list(all: &[Instance]) -> Result<Vec<Self>, UnitError> {
        let mut found = Vec::new();
        for instance in all {
            let Some(record) = Record::read(instance, REPLICA_OF)? else { continue };
            // A copy that a user has made of a replica has the same record.
            let is_promoted = record.promotion.is_some() && instance.name == record.of;
            if is_promoted
                || super::names::parse(&instance.name) == Some((super::names::Role::Replica, &record.of))
            {
                found.push(Self { instance: instance.clone(), record });
            }
        }
        Ok(found)
    }

    /// Returns the instance that this is a replica of.
    pub fn of(&self) -> InstanceId {
        InstanceId { project: project_of(&self.instance).to_owned(), name: self.record.of.clone() }
    }

    /// Returns whether this is a replica of `instance`, and not of an earlier instance with that name.
    pub fn is_of(&self, instance: &Instance) -> bool {
        instance.name == self.record.of
            && project_of(instance) == project_of(&self.instance)
            && instance.config.get(UNIT) == Some(&self.record.unit)
    }

    /// Returns the replica of `instance` with the latest recovery point.
    pub fn newest<'a>(all: &'a [Self], instance: &Instance) -> Option<(&'a Self, &'a Point)> {
        let own =
            all.iter().filter(|replica| replica.is_of(instance) && replica.instance.name != instance.name);
        own.filter_map(|replica| Some((replica, replica.record.point.as_ref()?)))
            .max_by_key(|(_, point)| point.taken)
    }

    /// Replaces the record, unless another command has changed it.
    pub(super) async fn write(&mut self, client: &Client, record: Record) -> Result<(), UnitError> {
        let (project, name) = (project_of(&self.instance), &self.instance.name);
        let now = client.instance(project, name).await?;
        if Record::read(&now.value, REPLICA_OF)?.as_ref() != Some(&self.record) {
            return Err(UnitError::Refused(format!("another command has changed its replica {name}")));
        }
        let mut put = now.value.writable();
        put.config.insert(REPLICA_OF.to_owned(), record.encode());
        client.update_instance(project, name, &put, now.etag).await?;
        self.record = record;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Record>("replica-record.");
    }
}
