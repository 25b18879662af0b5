//! The saved progress of a host upgrade. It is written before each step so that an interrupted upgrade can resume.

use super::plan::{Step, Turn, UpgradeOptions};
use crate::upgrade::progress::ProgressFile;
use serde::{Deserialize, Serialize};
use std::path::Path;
use stead_core::format::{Format, Stored};
use stead_placement::snapshot::MemberName;

/// File name extension of a progress file.
const EXTENSION: &str = "upgrade";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Progress {
    #[serde(rename = "wanted")]
    pub options: UpgradeOptions,
    /// The members that remain to be upgraded and their steps, starting with the current member.
    pub turns: Vec<Turn>,
    /// Index of the current step, which may already have completed.
    pub step: usize,
    /// Number of database voters before the current member's upgrade started.
    pub voters: usize,
    /// The boot ID of the current member's host before its reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
}

impl Stored for Progress {
    const FORMAT: Format = Format::new("host upgrade progress");
}

/// Returns the member that an unfinished upgrade with these options may have taken down. The cluster may be unavailable
/// until that member is back.
pub fn member_in_downtime(directory: &Path, cluster: &str, options: &UpgradeOptions) -> Option<MemberName> {
    let saved = file(directory, cluster).read().ok()?.filter(|saved| saved.options == *options)?;
    let turn = saved.turns.into_iter().next()?;
    turn.steps
        .get(saved.step)
        .is_some_and(|step| step.is_disruptive() || *step == Step::Await)
        .then_some(turn.member)
}

/// Returns the progress file of the cluster with the fingerprint `cluster`.
pub(super) fn file(directory: &Path, cluster: &str) -> ProgressFile<Progress> {
    ProgressFile::new(directory.join(format!("{cluster}.{EXTENSION}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Progress>("host-upgrade.");
    }
}
