//! Errors from requests to a registry.

use crate::retry::Retryable;
use http::StatusCode;
use rustls::CertificateError;
use serde::Deserialize;
use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
};
use stead_core::{Failure, FailureKind};
use stead_http::forward_proxy::InvalidProxy;
use stead_os::CommandError;

/// Maximum length of a registry's error message, in characters.
const SHOWN_CHARS: usize = 500;

pub(super) type Result<T, E = RegistryError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    #[error("cannot start the HTTP client")]
    Runtime(#[source] io::Error),
    #[error("{prefix} is blocked by {file}")]
    Blocked { prefix: String, file: PathBuf },
    /// The message omits the value, which may contain a password.
    #[error("{variable} is not an http:// or https:// URL")]
    ProxyUrl { variable: &'static str },
    #[error("{server} requires a valid client certificate")]
    ClientCertificate { server: String },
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
        source: rustls::Error,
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
        /// The `Retry-After` header, in seconds.
        retry_after_s: Option<u64>,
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
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::ConnectionLost { .. } | Self::TimedOut { .. } => true,
            Self::Rejected { status, .. } => matches!(status, 408 | 429 | 500 | 502..=504),
            _ => false,
        }
    }
}

impl Retryable for RegistryError {
    fn retry_after_s(&self) -> Option<u64> {
        self.is_transient().then_some(match self {
            Self::Rejected { retry_after_s: Some(seconds), .. } => *seconds,
            _ => 0,
        })
    }
}

impl From<InvalidProxy> for RegistryError {
    fn from(InvalidProxy { variable }: InvalidProxy) -> Self {
        Self::ProxyUrl { variable }
    }
}

impl Failure for RegistryError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::File { .. } | Self::Blocked { .. } | Self::ProxyUrl { .. } => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotTls { .. } => Some(
                "pass `--plain-http` to connect without encryption; credentials are then sent in clear text too"
                    .to_owned(),
            ),
            Self::Tls { source: rustls::Error::InvalidCertificate(problem), .. } => match problem {
                CertificateError::UnknownIssuer | CertificateError::BadSignature => Some(
                    "if the registry uses a private CA or a self-signed certificate, pass it with `--ca FILE`, or \
                     save it as ~/.config/containers/certs.d/HOST[:PORT]/ca.crt"
                        .to_owned(),
                ),
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                    Some("use a host name that is in the certificate's subjectAltName".to_owned())
                }
                _ => None,
            },
            Self::ClientCertificate { .. } => Some(
                "put client.cert and client.key in ~/.config/containers/certs.d/HOST[:PORT]/, or pass their \
                 directory with `--cert-dir DIR`"
                    .to_owned(),
            ),
            Self::NoCredentials { registry } => {
                Some(format!("log in with `skopeo login {registry}` or `docker login {registry}`"))
            }
            Self::Rejected { status: 401 | 403, registry, .. } => Some(format!(
                "check the repository's name, and run `docker login {}` with an account that has access to it",
                registry.split(' ').next().unwrap_or_default()
            )),
            _ => None,
        }
    }
}

/// An error response ("Error Codes" in the distribution specification). Token servers use the fields of OAuth2 or
/// `details` instead.
#[derive(Default, Deserialize)]
struct ErrorResponse {
    errors: Option<Vec<ErrorInfo>>,
    error_description: Option<String>,
    details: Option<String>,
}

#[derive(Deserialize)]
struct ErrorInfo {
    code: Option<String>,
    message: Option<String>,
    #[serde(default)]
    detail: serde_json::Value,
}

/// Extracts a server's error message, truncated and without control characters.
pub(super) fn reason(status: StatusCode, body: &[u8]) -> String {
    let response: ErrorResponse = serde_json::from_slice(body).unwrap_or_default();
    let one = |info: ErrorInfo| {
        let parts = [info.message.as_deref(), info.detail.as_str()];
        let message =
            parts.into_iter().flatten().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ");
        match info.code.unwrap_or_default() {
            code if message.is_empty() || code.is_empty() => message + &code,
            code => format!("{message} ({code})"),
        }
    };
    let all = response
        .errors
        .into_iter()
        .flatten()
        .map(one)
        .chain(response.error_description)
        .chain(response.details);
    let all: Vec<String> = all.filter(|text| !text.is_empty()).collect();
    let text = if all.is_empty() { format!("HTTP {status}") } else { all.join("; ") };
    text.chars().filter(|letter| !letter.is_control()).take(SHOWN_CHARS).collect()
}
