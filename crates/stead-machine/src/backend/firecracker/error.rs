//! Failures of the Firecracker process and its API.

use crate::MachineError;
use std::io;
use stead_os::{CommandError, chain};

/// A failed API request.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("cannot reach the API socket")]
    Connection(#[source] io::Error),
    /// The file with the request body, or a resource of the API, cannot be read.
    #[error("cannot read {path}")]
    Unreadable {
        path: String,
        #[source]
        source: io::Error,
    },
    /// Firecracker responded with an error.
    #[error("cannot set {path} to {body}: {message}")]
    Refused {
        path: String,
        /// The request body. If the body may contain secrets, this is the name of the file that holds it instead.
        body: String,
        /// Firecracker's error message.
        message: String,
    },
}

impl ApiError {
    pub(super) fn other(e: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Connection(io::Error::other(e))
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FirecrackerError {
    #[error("firecracker")]
    Api(#[source] ApiError),
    #[error("cannot resume the machine: {}; use the version of Firecracker that saved it, or {remedy} to boot from scratch", chain(.cause.as_ref()))]
    Restore { cause: Box<Self>, remedy: String },
    #[error(
        "an earlier release of Stead started it, so its copies would write to its disks; restart it with `stead node stop` and `stead node start`"
    )]
    AbsoluteDrivePaths,
    /// A template exited, timed out or entered rescue mode before it was ready.
    #[error("the machine did not reach the snapshot point: {console}; {log}")]
    TemplateNotReady { console: String, log: String },
    /// The process exited or stopped responding before the guest started.
    #[error("firecracker: {reason}; {log}")]
    Startup { reason: String, log: String },
    #[error("firecracker")]
    VersionQuery(#[source] CommandError),
    #[error("firecracker: cannot find a version in the output of `firecracker --version`: {0:?}")]
    UnknownVersion(String),
    #[error("firecracker: version {found} is too old; {required} or newer is required")]
    TooOld { found: String, required: String },
}

impl From<FirecrackerError> for MachineError {
    fn from(error: FirecrackerError) -> Self {
        Self::backend(error)
    }
}
