//! Errors from running or controlling a switch.

use crate::control::Refusal;
use std::{io, path::PathBuf};
use stead_model::{Failure, FailureKind};
use stead_os::PathError;

/// An error from starting, running or controlling a switch.
#[derive(Debug, thiserror::Error)]
pub enum SwitchError {
    #[error("a switch is already running at {}", .0.display())]
    Runs(PathBuf),
    /// The path exists and is not a stale switch socket.
    #[error("{} already exists and was not created by a switch", .0.display())]
    Taken(PathBuf),
    /// The socket cannot be created.
    #[error(transparent)]
    Place(PathError),
    #[error("no switch is running at {}", .0.display())]
    Nobody(PathBuf, #[source] io::Error),
    /// The switch rejected a control request.
    #[error("{0}")]
    Refused(Refusal),
    #[error("invalid response from the switch at {}", .0.display())]
    Answer(PathBuf, #[source] io::Error),
    #[error("the switch's event loop failed")]
    Run(#[from] io::Error),
}

impl Failure for SwitchError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Answer(..) | Self::Run(_) => FailureKind::Failed,
            // These are caused by the socket path or request that the user gave.
            Self::Runs(_) | Self::Taken(_) | Self::Place(_) | Self::Nobody(..) | Self::Refused(_) => {
                FailureKind::BadInput
            }
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::Runs(path) => Some(format!(
                "connect machines with `--nic switch:{0}`, or list them with `stead switch status {0}`",
                path.display()
            )),
            Self::Taken(_) => Some("choose a path that does not exist".to_owned()),
            Self::Place(e)
                if e.source.raw_os_error() == Some(rustix::io::Errno::NAMETOOLONG.raw_os_error()) =>
            {
                Some("use a shorter path: socket paths are limited to 107 bytes, including the `.control` suffix".to_owned())
            }
            Self::Nobody(path, _) => Some(format!("start one with `stead switch run {}`", path.display())),
            Self::Refused(refusal) => refusal.hint.clone(),
            Self::Place(_) | Self::Answer(..) | Self::Run(_) => None,
        }
    }
}
