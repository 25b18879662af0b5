//! The saved progress of an engine upgrade. It is kept on this host because the cluster's API is unavailable during the
//! upgrade.

use super::plan::{Release, Step, UpgradeOptions};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_files::Durability;
use stead_model::format::{Format, Stored};
use stead_os::{PathContext, PathError};
use stead_placement::snapshot::MemberName;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Progress {
    #[serde(rename = "wanted")]
    pub options: UpgradeOptions,
    /// The version before the upgrade.
    pub from: String,
    /// Each member's release before the upgrade.
    pub releases: BTreeMap<MemberName, Release>,
    pub steps: Vec<Step>,
    /// Index of the current step, which may already have completed.
    pub step: usize,
    /// The backup directory, once the backup is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<PathBuf>,
}

impl Stored for Progress {
    const FORMAT: Format = Format::new("engine upgrade progress");
}

#[derive(Debug)]
pub struct ProgressFile {
    path: PathBuf,
    _held: stead_files::Lock,
}

/// Returns whether there is an unfinished upgrade.
pub fn is_in_progress(path: &Path) -> bool {
    path.exists()
}

impl ProgressFile {
    pub fn take(path: &Path) -> Result<Self, PathError> {
        let parent = path.parent().unwrap_or(Path::new("."));
        stead_files::private_dir(parent).at("create directory", parent)?;
        let lock = path.with_extension("lock");
        let held = stead_files::Lock::take(&lock, Duration::ZERO).at("lock", &lock)?;
        let busy = || {
            io::Error::new(io::ErrorKind::ResourceBusy, "another engine upgrade of this cluster is running")
        };
        Ok(Self { path: path.to_owned(), _held: held.ok_or_else(busy).at("lock", &lock)? })
    }
    pub fn read(&self) -> Result<Option<Progress>, PathError> {
        stead_files::read_json(&self.path).at("read", &self.path)
    }
    pub fn write(&self, progress: &Progress) -> Result<(), PathError> {
        stead_files::write_json(&self.path, progress, Durability::Durable).at("write", &self.path)
    }
    pub fn remove(&self) -> Result<(), PathError> {
        match fs::remove_file(&self.path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.at("remove", &self.path),
        }
    }
}
