//! Errors from running or controlling a switch.

use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::{fmt, io, path::PathBuf};
use stead_core::{Failure, FailureKind};
use stead_os::PathError;

/// An error from starting, running or controlling a switch.
#[derive(Debug, thiserror::Error)]
pub enum SwitchError {
    #[error("a switch is already running at {}", .0.display())]
    AlreadyRunning(PathBuf),
    /// The path exists and is not a stale switch socket.
    #[error("{} already exists and was not created by a switch", .0.display())]
    PathExists(PathBuf),
    /// The socket cannot be created.
    #[error(transparent)]
    Bind(PathError),
    #[error("no switch is running at {}", .0.display())]
    NotRunning(PathBuf, #[source] io::Error),
    /// The switch rejected a control request.
    #[error("{0}")]
    Refused(Refusal),
    #[error("invalid response from the switch at {}", .0.display())]
    InvalidResponse(PathBuf, #[source] io::Error),
    #[error("the switch's event loop failed")]
    Run(#[from] io::Error),
}

/// The reason that the switch rejected a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Returns whether the host ran out of disk space, memory or file descriptors.
fn is_exhausted(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::NOSPC | Errno::DQUOT | Errno::NOMEM | Errno::MFILE | Errno::NFILE))
}

impl Failure for SwitchError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::InvalidResponse(..) | Self::Run(_) => FailureKind::Failed,
            // The socket exists, so its switch has crashed.
            Self::NotRunning(_, e) if e.kind() == io::ErrorKind::ConnectionRefused => FailureKind::Failed,
            Self::Bind(e) if is_exhausted(&e.source) => FailureKind::Failed,
            // These are caused by the socket path or request that the user gave.
            Self::AlreadyRunning(_)
            | Self::PathExists(_)
            | Self::Bind(_)
            | Self::NotRunning(..)
            | Self::Refused(_) => FailureKind::BadInput,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::AlreadyRunning(path) => Some(format!(
                "connect machines with `--nic switch:{0}`, or list them with `stead net switch status {0}`",
                path.display()
            )),
            Self::PathExists(_) => Some("choose a path that does not exist".to_owned()),
            Self::Bind(e) if Errno::from_io_error(&e.source) == Some(Errno::NAMETOOLONG) => Some(
                "use a shorter path: socket paths are limited to 107 bytes, including the `.control` suffix"
                    .to_owned(),
            ),
            Self::NotRunning(path, _) => {
                Some(format!("start one with `stead net switch run {}`", path.display()))
            }
            Self::Refused(refusal) => refusal.hint.clone(),
            Self::Bind(_) | Self::InvalidResponse(..) | Self::Run(_) => None,
        }
    }
}
