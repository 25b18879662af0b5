//! How far an upgrade of the engine has come, on disk before each step. While the API is blocked there is no other
//! place for it.
//!
//! Owns the file, and that one run at a time goes on with it. Does not know what steps do.

use super::plan::{Release, Step, Wanted};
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

/// Where an upgrade is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Progress {
    /// What was asked for.
    pub wanted: Wanted,
    /// The version that it began with.
    pub from: String,
    /// Each member, as it was then.
    pub releases: BTreeMap<MemberName, Release>,
    /// All steps.
    pub steps: Vec<Step>,
    /// The number of the present step, from 0. It may have been done.
    pub step: usize,
    /// The backup, once there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<PathBuf>,
}

impl Stored for Progress {
    const FORMAT: Format = Format::new("engine upgrade progress");
}

/// The file of a cluster's upgrade, held by this run.
#[derive(Debug)]
pub struct ProgressFile {
    path: PathBuf,
    _held: stead_files::Lock,
}

/// Whether an upgrade was begun that has not ended.
pub fn is_begun(path: &Path) -> bool {
    path.exists()
}

impl ProgressFile {
    /// Takes it, unless another run has it.
    ///
    /// # Errors
    /// Another run has it, or the lock beside it cannot be made.
    pub fn take(path: &Path) -> Result<Self, PathError> {
        let parent = path.parent().unwrap_or(Path::new("."));
        stead_files::private_dir(parent).at("make directory", parent)?;
        let lock = path.with_extension("lock");
        let held = stead_files::Lock::take(&lock, Duration::ZERO).at("lock", &lock)?;
        let busy = || io::Error::new(io::ErrorKind::ResourceBusy, "another run upgrades this cluster");
        Ok(Self { path: path.to_owned(), _held: held.ok_or_else(busy).at("lock", &lock)? })
    }
    /// What a run has left that did not end.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn read(&self) -> Result<Option<Progress>, PathError> {
        stead_files::read_json(&self.path).at("read", &self.path)
    }
    /// Writes it; returns when it is on disk.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write(&self, progress: &Progress) -> Result<(), PathError> {
        stead_files::write_json(&self.path, progress, Durability::Durable).at("write", &self.path)
    }
    /// Nothing is left to go on with.
    ///
    /// # Errors
    /// It cannot be removed.
    pub fn end(&self) -> Result<(), PathError> {
        match fs::remove_file(&self.path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.at("remove", &self.path),
        }
    }
}
