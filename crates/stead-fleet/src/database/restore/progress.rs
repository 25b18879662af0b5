//! The record of an unfinished restore, on the host that runs the command. It holds what a rerun can no longer observe.

use crate::database::hosts::Host;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};
use stead_core::format::{Format, Stored};
use stead_files::Durability;
use stead_os::{PathContext, PathError};
use stead_placement::snapshot::{InstanceId, MemberName};

/// The names of the members that joined after the backup, by address. A member that has only just joined has no name.
pub(super) type LaterMembers = BTreeMap<String, String>;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Progress {
    /// The backup of the cluster from before the restore. Until it is set, no member's database has been replaced.
    pub previous: Option<PathBuf>,
    /// The value with which the restored database records that it has been adjusted.
    pub marker: String,
    /// Kept here because the restore replaces the local databases that list them.
    #[serde(default)]
    pub later_members: Option<LaterMembers>,
    /// The instances that ran before the daemons were stopped. With a damaged database, nothing else shows that they
    /// should run once a power cut or the LXD snap has stopped them.
    #[serde(default)]
    pub running: BTreeMap<MemberName, BTreeSet<InstanceId>>,
    /// The members of the backup that have been removed since. The restored local databases list them again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed: BTreeSet<MemberName>,
}

impl Stored for Progress {
    const FORMAT: Format = Format::new("database restore progress");
}

impl Progress {
    /// Returns an empty record if no restore is unfinished.
    pub fn read(file: &Path) -> Result<Self, PathError> {
        Ok(stead_files::read_json(file).at("read", file)?.unwrap_or_default())
    }

    pub fn write(&self, file: &Path) -> Result<(), PathError> {
        stead_files::write_json(file, self, Durability::Durable).at("write", file)
    }

    pub fn remove(file: &Path) -> Result<(), PathError> {
        fs::remove_file(file).at("remove", file)
    }

    /// Adds the instances that run now to those that an interrupted run has recorded.
    pub fn add_running(&mut self, hosts: &BTreeMap<MemberName, Host>) {
        let runs_now = |id: &InstanceId| hosts.values().any(|host| host.running.contains(id));
        for (member, host) in hosts {
            let recorded = self.running.entry(member.clone()).or_default();
            recorded.retain(|id| !runs_now(id));
            recorded.extend(host.running.iter().cloned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_core::format;

    #[test]
    fn a_record_without_running_instances_opens() {
        let stored = br#"{"schema": 1, "previous": "/backups/old", "marker": "now"}"#;
        let progress: Progress = format::decode(stored).unwrap();
        assert_eq!(progress.previous, Some("/backups/old".into()));
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Progress>("database-restore.");
    }
}
