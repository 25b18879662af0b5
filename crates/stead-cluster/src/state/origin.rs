//! Distinguishes compose projects that have one cluster name, so that they do not use or delete each other's volumes.

use super::volumes::StoredVolume;
use crate::{ClusterError, Host, Record};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use stead_core::{
    ClusterName,
    format::{Format, Stored},
};
use stead_files::state;

const FILE: &str = "origin.json";

/// The project that last used a volume that it had created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Origin {
    /// The name that Docker would give the project. Different ones can become one cluster name.
    pub project: String,
    pub directory: PathBuf,
}

impl Stored for Origin {
    const FORMAT: Format = Format::new("volume origin");
}

impl Origin {
    /// Returns the origin of a volume if it is another project. One that `is_named` in its file or by a variable may be in
    /// any directory.
    fn other_than(&self, volume: &StoredVolume, is_named: bool) -> Result<Option<Self>, ClusterError> {
        let stored: Option<Self> = state::read_json(&volume.0.join(FILE))?;
        Ok(stored.filter(|stored| self.differs(stored, is_named)))
    }

    /// Returns another project that has the cluster or one of its volumes.
    pub fn other_owner(
        &self,
        host: &Host,
        cluster: &ClusterName,
        is_named: bool,
    ) -> Result<Option<Self>, ClusterError> {
        for volume in StoredVolume::owned_by(host, cluster)? {
            if let Some(other) = self.other_than(&volume, is_named)? {
                return Ok(Some(other));
            }
        }
        let record = Record::load(&host.layout(cluster))?;
        let existing = record.map(|record| Self { directory: record.base_dir, ..self.clone() });
        Ok(existing.filter(|existing| self.differs(existing, is_named)))
    }

    /// A directory that no longer exists may have been moved.
    fn differs(&self, other: &Self, is_named: bool) -> bool {
        let is_elsewhere = stead_os::resolved(&other.directory) != stead_os::resolved(&self.directory);
        other.project != self.project || (!is_named && is_elsewhere && other.directory.exists())
    }

    /// Records this origin in all volumes that the cluster has created.
    pub fn save(&self, host: &Host, cluster: &ClusterName) -> Result<(), ClusterError> {
        for volume in StoredVolume::owned_by(host, cluster)? {
            state::write_json(&volume.0.join(FILE), self)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Origin>("volume-origin.");
    }
}
