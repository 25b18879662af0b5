//! Why a volume was not found, removed or put back.

use crate::{
    query::QueryError,
    shell::{ShellError, WRONG_HOST_HINT},
};
use stead_core::engine_names::{InstanceId, MemberName, PoolName};
use stead_core::{Failure, FailureKind};

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("cannot get the state of the instances and their volumes")]
    Request(#[source] Box<stead_incus::Error>),
    #[error(transparent)]
    Query(#[from] QueryError),
    /// There is no evidence that the volume is redundant. The text says what was found instead.
    #[error("{0}")]
    MayBeNeeded(String),
    /// The volume may no longer be a leftover.
    #[error("{0} is being moved or has just been moved; rerun the command when the move has finished")]
    Moving(InstanceId),
    /// The driver does not store volumes as directories.
    #[error(
        "pool {pool} uses the {driver} driver; remove the volume with the {driver} tools first, then delete its record"
    )]
    Driver { pool: PoolName, driver: String },
    /// The supposed leftover is the instance's own volume.
    #[error(
        "{member} and {home} share the directory of pool {pool}, so the volume on {member} is the instance's own"
    )]
    Shared { pool: PoolName, member: MemberName, home: MemberName },
    #[error("there is no leftover volume or copy {0}")]
    NotFound(String),
    #[error("cannot put the volume back: {0}")]
    CannotPutBack(String),
    #[error("no shell access to {0}")]
    NoShell(MemberName),
    #[error(transparent)]
    WrongHost(ShellError),
    #[error("cannot {action} on {member}: {reason}")]
    Command { member: MemberName, action: &'static str, reason: String },
}

impl From<stead_incus::Error> for VolumeError {
    fn from(error: stead_incus::Error) -> Self {
        Self::Request(Box::new(error))
    }
}

impl Failure for VolumeError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::NoShell(_) | Self::WrongHost(_) | Self::NotFound(_) => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoShell(_) => Some("pass --shell, for example --shell 'ssh root@{member}'".into()),
            Self::NotFound(_) => Some("`stead fleet repair --dry-run` lists the leftover volumes".into()),
            Self::WrongHost(_) => Some(WRONG_HOST_HINT.into()),
            _ => None,
        }
    }
}
