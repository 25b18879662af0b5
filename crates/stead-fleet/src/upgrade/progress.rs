//! How far an upgrade has come, on disk before each step: a killed run is gone on with where it was.
//!
//! Owns the file. Does not know what steps do.

use super::plan::{Step, Turn, Wanted};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_files::Durability;
use stead_model::format::{Format, Stored};
use stead_os::{PathContext, PathError};
use stead_placement::snapshot::MemberName;

/// Ends the name of a file of progress.
const EXTENSION: &str = "upgrade";

/// Where an upgrade is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Progress {
    /// What was asked for.
    pub wanted: Wanted,
    /// The turns that are left, the present one first.
    pub turns: Vec<Turn>,
    /// The number of the present step, from 0. It may have been done.
    pub step: usize,
    /// How many members voted before the present turn.
    pub voters: usize,
    /// The boot of the present member's host before its reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
}

impl Stored for Progress {
    const FORMAT: Format = Format::new("host upgrade progress");
}

/// The member that an unfinished upgrade with these options may have taken away: until it is back, its cluster may fail to answer. Of which
/// cluster is not asked, because only an answer would tell.
pub fn taken_away(directory: &Path, wanted: &Wanted) -> Option<MemberName> {
    let files = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    files.filter(|path| path.extension().is_some_and(|e| e == EXTENSION)).find_map(|path| {
        let left = ProgressFile(path).read().ok()?.filter(|left| left.wanted == *wanted)?;
        let turn = left.turns.into_iter().next()?;
        turn.steps
            .get(left.step)
            .is_some_and(|step| step.disrupts() || *step == Step::Await)
            .then_some(turn.member)
    })
}

/// The file of a cluster's upgrade.
#[derive(Debug, Clone)]
pub struct ProgressFile(PathBuf);

impl ProgressFile {
    /// In the directory of journals.
    pub fn new(directory: &Path, cluster: &str) -> Self {
        Self(directory.join(format!("{cluster}.{EXTENSION}")))
    }
    /// What a run has left that did not end.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn read(&self) -> Result<Option<Progress>, PathError> {
        stead_files::read_json(&self.0).at("read", &self.0)
    }
    /// Writes it; returns when it is on disk.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write(&self, progress: &Progress) -> Result<(), PathError> {
        stead_files::write_json(&self.0, progress, Durability::Durable).at("write", &self.0)
    }
    /// Nothing is left to go on with.
    ///
    /// # Errors
    /// It cannot be removed.
    pub fn end(&self) -> Result<(), PathError> {
        match fs::remove_file(&self.0) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.at("remove", &self.0),
        }
    }
}
