//! The saved progress of an engine upgrade.

use super::plan::{Release, Step, UpgradeOptions};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf};
use stead_core::format::{Format, Stored};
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Progress>("engine-upgrade.");
    }
}
