//! Errors from pushing an image to a registry.

use crate::error::ImageError;
use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
};
use stead_model::{Failure, FailureKind};
use stead_os::CommandError;

/// An error from pushing an image.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// The local image cannot be read.
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error("cannot reach {server}")]
    Connect {
        server: String,
        #[source]
        source: io::Error,
    },
    /// The server replied in plain HTTP, and `--plain-http` was not given.
    #[error("{server} does not use TLS")]
    NotTls { server: String },
    /// The certificate is not trusted, or the handshake failed for another reason.
    #[error("TLS handshake with {server} failed")]
    Tls {
        server: String,
        #[source]
        source: io::Error,
    },
    /// The connection closed before the response was complete.
    #[error("lost the connection to {server}")]
    ConnectionLost {
        server: String,
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
    /// The server neither read request data nor responded.
    #[error("timed out: {server} made no progress for {seconds} s")]
    TimedOut { server: String, seconds: u64 },
    /// The registry returned an error status.
    #[error("{registry} rejected {request}: {reason}")]
    Rejected {
        registry: String,
        /// What was rejected, such as "a blob".
        request: &'static str,
        status: u16,
        /// The registry's error message.
        reason: String,
    },
    #[error("{registry} requires authentication, but no credentials were found")]
    NoCredentials { registry: String },
    /// A URL or response is invalid under the distribution specification.
    #[error("{registry}: {detail}")]
    Protocol { registry: String, detail: String },
    /// A certificate, auth or blob file cannot be read or parsed.
    #[error("cannot use {path}")]
    File {
        path: PathBuf,
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
    #[error("the credential helper for {registry} failed")]
    Helper {
        registry: String,
        #[source]
        source: CommandError,
    },
}

impl RegistryError {
    pub(super) fn file(path: &Path, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::File { path: path.to_owned(), source: source.into() }
    }

    /// Returns whether retrying the request may succeed.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::ConnectionLost { .. } | Self::TimedOut { .. } => true,
            Self::Rejected { status, .. } => matches!(status, 408 | 429 | 500 | 502..=504),
            _ => false,
        }
    }
}

impl Failure for RegistryError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Image(source) => source.failure_kind(),
            Self::File { .. } => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Image(source) => source.hint(),
            Self::NotTls { .. } => Some(
                "pass `--plain-http` to push without encryption; credentials are then sent in clear text too"
                    .to_owned(),
            ),
            Self::Tls { .. } => {
                Some("if the registry uses a private CA, pass its certificate with `--ca FILE`".to_owned())
            }
            Self::NoCredentials { registry } => {
                Some(format!("log in with `skopeo login {registry}` or `docker login {registry}`"))
            }
            Self::Rejected { status: 401 | 403, registry, .. } => Some(format!(
                "run `skopeo login {registry}` with an account that has push access to the repository"
            )),
            _ => None,
        }
    }
}
