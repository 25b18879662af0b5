//! Errors from provisioning steps.

use crate::instance::ProvisionError;
use std::{io, path::PathBuf};
use stead_core::{Failure, FailureKind};

pub(crate) type Result<T, E = StepError> = std::result::Result<T, E>;

/// An error from preparing or running a provisioning step.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    #[error(transparent)]
    Instance(Box<ProvisionError>),
    #[error("cannot {action}")]
    Io { action: &'static str, source: io::Error },
    #[error(
        "ssh cannot be configured with the path {0:?}: it contains a control character, `${{` or invalid UTF-8"
    )]
    UnquotablePath(PathBuf),
    #[error("cannot log in to {host} as root: {reason}")]
    LoginRejected { host: String, reason: String },
    #[error("cannot reach {host} over SSH within {seconds} s: {reason}")]
    SshTimeout { host: String, seconds: u64, reason: String },
    #[error("ansible-playbook is not installed")]
    AnsibleMissing,
    #[error("ansible-playbook exited with code {0}")]
    PlaybookFailed(i32),
    #[error("ansible-playbook was killed")]
    PlaybookKilled,
}

impl StepError {
    /// Returns a closure for `map_err` that wraps an I/O error.
    pub(crate) fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }
}

impl From<ProvisionError> for StepError {
    fn from(source: ProvisionError) -> Self {
        Self::Instance(Box::new(source))
    }
}

impl Failure for StepError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Instance(source) => source.failure_kind(),
            Self::UnquotablePath(_) => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Instance(source) => source.hint(),
            Self::LoginRejected { .. } => {
                Some("install your public key in the instance with --ssh-key FILE".into())
            }
            Self::AnsibleMissing => Some("install ansible-core from Debian or PyPI".into()),
            _ => None,
        }
    }
}
