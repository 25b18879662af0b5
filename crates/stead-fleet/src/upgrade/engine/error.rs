//! The errors of an engine upgrade, and what to do about each.

use super::plan::Step;
use crate::{
    database::backup::BackupError,
    shell::{ShellError, WRONG_HOST_HINT},
    upgrade::{AccessError, OPTIONS_DIFFER_HINT, RESUME_HINT},
};
use stead_core::{Failure, FailureKind};
use stead_os::PathError;
use stead_placement::snapshot::MemberName;

/// A failed engine upgrade. Its progress is saved, so rerunning the command resumes it.
#[derive(Debug, thiserror::Error)]
pub enum EngineUpgradeError {
    #[error("this cluster has an unfinished upgrade with different options")]
    OptionsDiffer,
    #[error("cannot upgrade the cluster now: {}", .0.join("; "))]
    Unsafe(Vec<String>),
    #[error(transparent)]
    WrongHost(ShellError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A member's copy of the database lags too far behind.
    #[error("the database of {member} is {entries} entries behind")]
    Behind { member: MemberName, entries: u64 },
    /// A step failed on every member, or staging failed on any. Each failure starts with its member's name.
    #[error("the step \"{step}\" failed: {}", failures.join("; "))]
    Step { step: Step, failures: Vec<String> },
    #[error("version {version} cannot update this cluster's database: {error}")]
    Schema {
        version: String,
        error: String,
        /// The member that already has the new version.
        upgraded: Option<MemberName>,
    },
    /// The upgrade command did not change the version.
    #[error("{member} still runs {version}")]
    Unchanged { member: MemberName, version: String },
    /// The first member did not start with the new version.
    #[error("{member} did not start with the new version within {after_s} s: {reason}")]
    CanaryFailed { member: MemberName, after_s: u64, reason: String },
    #[error("the cluster did not become healthy within {after_s} s: {reason}")]
    Unhealthy { after_s: u64, reason: String },
    #[error(transparent)]
    Progress(#[from] PathError),
    #[error("cannot query the cluster: {0}")]
    Query(#[from] AccessError),
}

impl Failure for EngineUpgradeError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::OptionsDiffer | Self::WrongHost(_) => FailureKind::BadInput,
            Self::Backup(source) => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::OptionsDiffer => Some(OPTIONS_DIFFER_HINT.into()),
            Self::Unsafe(_) | Self::Behind { .. } => {
                Some("this run changed no member; check the cluster with `stead fleet health`".into())
            }
            Self::WrongHost(_) => Some(WRONG_HOST_HINT.into()),
            Self::Backup(source) => source.hint(),
            Self::Schema { upgraded: None, .. } => Some(
                "this happened on a copy, and no member was changed; remove the cause from the database and rerun the \
                 command"
                    .into(),
            ),
            Self::Schema { upgraded: Some(member), .. } => Some(format!(
                "this happened on a copy, and the other members are unchanged; reinstall the old version on {member}, \
                 or remove the cause from the database and {RESUME_HINT}"
            )),
            Self::Step { .. } => Some(RESUME_HINT.into()),
            Self::Unchanged { .. } => {
                Some("the --run command must install the new version and restart the engine".into())
            }
            Self::CanaryFailed { member, .. } => Some(format!(
                "the other members are unchanged and still available. To continue the upgrade, repair \
                 {member}, then {RESUME_HINT}. Alternatively, reinstall its old version so that it rejoins the \
                 cluster"
            )),
            Self::Unhealthy { .. } => Some(format!(
                "repair the missing members, then {RESUME_HINT}, or pass --give-up-after 0 to continue without them"
            )),
            Self::Progress(_) | Self::Query(_) => None,
        }
    }
}
