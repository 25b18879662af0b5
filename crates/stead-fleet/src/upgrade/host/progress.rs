//! The saved progress of a host upgrade. It is written before each step so that an interrupted upgrade can resume.

use super::plan::{Step, Turn, UpgradeOptions};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    path::{Path, PathBuf},
};
use stead_files::Durability;
use stead_model::format::{Format, Stored};
use stead_os::{PathContext, PathError};
use stead_placement::snapshot::MemberName;

/// File name extension of a progress file.
const EXTENSION: &str = "upgrade";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Progress {
    #[serde(rename = "wanted")]
    pub options: UpgradeOptions,
    /// The remaining turns, starting with the current one.
    pub turns: Vec<Turn>,
    /// Index of the current step, which may already have completed.
    pub step: usize,
    /// Number of voters before the current turn.
    pub voters: usize,
    /// The boot ID of the current member's host before its reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
}

impl Stored for Progress {
    const FORMAT: Format = Format::new("host upgrade progress");
}

/// Returns the member that an unfinished upgrade with these options may have taken down. Its cluster may be unavailable
/// until that member is back.
///
/// All progress files in `directory` are searched, because identifying the cluster would require a response from it.
pub fn member_in_downtime(directory: &Path, options: &UpgradeOptions) -> Option<MemberName> {
    let files = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    files.filter(|path| path.extension().is_some_and(|e| e == EXTENSION)).find_map(|path| {
        let saved = ProgressFile(path).read().ok()?.filter(|saved| saved.options == *options)?;
        let turn = saved.turns.into_iter().next()?;
        turn.steps
            .get(saved.step)
            .is_some_and(|step| step.is_disruptive() || *step == Step::Await)
            .then_some(turn.member)
    })
}

#[derive(Debug, Clone)]
pub struct ProgressFile(PathBuf);

impl ProgressFile {
    pub fn new(directory: &Path, cluster: &str) -> Self {
        Self(directory.join(format!("{cluster}.{EXTENSION}")))
    }
    pub fn read(&self) -> Result<Option<Progress>, PathError> {
        stead_files::read_json(&self.0).at("read", &self.0)
    }
    pub fn write(&self, progress: &Progress) -> Result<(), PathError> {
        stead_files::write_json(&self.0, progress, Durability::Durable).at("write", &self.0)
    }
    pub fn remove(&self) -> Result<(), PathError> {
        match fs::remove_file(&self.0) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.at("remove", &self.0),
        }
    }
}
