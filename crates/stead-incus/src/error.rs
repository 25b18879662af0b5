//! The client's error type, and predicates that classify errors for retries.

use crate::{Dialect, Feature, envelope::EnvelopeError};
use std::{io, time::Duration};
use stead_core::Failure;

/// A request failed. Error messages name the request's method and path, or the endpoint.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection could not be established.
    #[error("cannot connect to {endpoint}")]
    Connect {
        /// The socket path or network address.
        endpoint: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// A certificate or key is invalid.
    #[error("cannot use {what}")]
    Tls {
        /// Describes the invalid certificate or key.
        what: &'static str,
        /// The underlying error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The server's certificate does not match the pinned certificate.
    #[error("certificate mismatch: {endpoint} presented {found}, expected {expected}")]
    Fingerprint {
        /// The server's address.
        endpoint: String,
        /// The SHA-256 fingerprint of the pinned certificate, in hexadecimal.
        expected: String,
        /// The SHA-256 fingerprint of the presented certificate, in hexadecimal.
        found: String,
    },
    /// The request contains an invalid URL or header.
    #[error("{request} is not a valid HTTP request")]
    Request {
        /// The request's method and path.
        request: String,
        /// The underlying error.
        #[source]
        source: http::Error,
    },
    /// The connection was lost before the response was complete.
    #[error("{request} failed: connection lost")]
    Http {
        /// The request's method and path.
        request: String,
        /// The underlying error.
        #[source]
        source: hyper::Error,
    },
    /// The request or its operation timed out.
    #[error("{request} timed out after {} ms", after.as_millis())]
    Timeout {
        /// The request's method and path.
        request: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// The response is not a valid JSON envelope.
    #[error("the response to {request} is not an Incus or LXD API response")]
    Envelope {
        /// The request's method and path.
        request: String,
        /// The underlying error.
        #[source]
        source: EnvelopeError,
    },
    /// The server responded with an error.
    #[error("{request} failed ({code}): {message}")]
    Api {
        /// The request's method and path.
        request: String,
        /// The HTTP status code.
        code: u16,
        /// The engine's error message.
        message: String,
    },
    /// A background operation started and then failed.
    #[error("the operation started by {request} failed ({code}): {message}")]
    Operation {
        /// The request that started the operation.
        request: String,
        /// 400 if the operation failed, or 401 if it was cancelled.
        code: u16,
        /// The engine's error message.
        message: String,
    },
    /// A field in the response is missing or has the wrong type.
    #[error("cannot decode the response to {request}")]
    Shape {
        /// The request's method and path.
        request: String,
        /// The underlying error.
        #[source]
        source: serde_json::Error,
    },
    /// The server is too old to support a required feature.
    #[error(
        "{feature} requires the API extension {extension}, which the server at {endpoint} does not support"
    )]
    Extension {
        /// The required feature.
        feature: Feature,
        /// The feature's name in `api_extensions`.
        extension: &'static str,
        /// The socket path or network address.
        endpoint: String,
    },
    /// No version of this engine supports a required feature.
    #[error("{dialect} does not support {feature}")]
    Never {
        /// The required feature.
        feature: Feature,
        /// The server's engine.
        dialect: Dialect,
    },
    /// The object was modified after its ETag was read.
    #[error("{request} failed: the object was modified by another client after it was read")]
    Changed {
        /// The request's method and path.
        request: String,
    },
    /// The response exceeds the request's size limit.
    #[error("the response to {request} exceeds the limit of {limit_bytes} bytes")]
    TooLong {
        /// The request's method and path.
        request: String,
        /// The size limit, in bytes.
        limit_bytes: u64,
    },
    /// The response has no ETag, which is needed to update the object.
    #[error("the response to {request} has no ETag")]
    NoETag {
        /// The request's method and path.
        request: String,
    },
    /// The server has no record of the operation, because it finished more than five seconds ago or the server
    /// restarted. Inspect the affected object to find out whether the operation succeeded.
    #[error(
        "the outcome of {request} is unknown: the server no longer has a record of operation {operation}"
    )]
    OutcomeUnknown {
        /// The request that started the operation.
        request: String,
        /// The operation's URL path: `/1.0/operations/<uuid>`.
        operation: String,
        /// Whether the server was unreachable at any point during the wait.
        interrupted: bool,
    },
    /// A WebSocket connection was lost, or the server violated the protocol.
    #[error("{request} was interrupted")]
    WebSocket {
        /// The request's method and path.
        request: String,
        /// The underlying error.
        #[source]
        source: Box<tokio_tungstenite::tungstenite::Error>,
    },
    /// The response to `GET /1.0/metrics` is not in the OpenMetrics format.
    #[error("the response to {request} is not in the OpenMetrics format")]
    Metrics {
        /// The request's method and path.
        request: String,
        /// The underlying error.
        #[source]
        source: crate::metrics::MetricsError,
    },
    /// A download cannot be written to its destination file.
    #[error("cannot write {path}")]
    Write {
        /// The destination file.
        path: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The blocking client cannot start its async runtime.
    #[error("cannot start the async runtime")]
    Runtime {
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The client cannot continue, because the server or its response does not meet a precondition.
    #[error("{subject} {why}")]
    Refused {
        /// The request or endpoint that the message is about.
        subject: String,
        /// The rest of the message, such as "does not listen on the network".
        why: &'static str,
    },
    /// A file to upload cannot be read.
    #[error("cannot read {path} for upload")]
    File {
        /// The file to upload.
        path: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

/// Engine error messages that indicate a transient condition.
const TRANSIENT_MESSAGES: [&str; 9] = [
    "database is locked",
    "cannot start a transaction within a transaction",
    "bad connection",
    "checkpoint in progress",
    "no available dqlite leader server found",
    "no available cowsql leader server found",
    "context deadline exceeded",
    "isn't ready yet",
    "is shutting down",
];

/// Engine error messages that indicate that the cluster database is unavailable.
const NOT_READY_MESSAGES: [&str; 5] = [
    "isn't ready yet",
    "is starting up",
    "leader server found",
    "context deadline exceeded",
    "Failed to begin transaction",
];

/// A client error is never classified as bad input, because the client does not know if a value came from the user
/// or from Stead.
impl Failure for Error {}

impl Error {
    /// Returns the engine's error code, if the server rejected the request or an operation failed.
    pub fn code(&self) -> Option<u16> {
        match self {
            Self::Api { code, .. } | Self::Operation { code, .. } => Some(*code),
            Self::Changed { .. } => Some(412),
            _ => None,
        }
    }
    /// Returns whether the requested object does not exist.
    pub fn is_not_found(&self) -> bool {
        self.code() == Some(404)
    }
    /// Returns whether the name is already in use (409), or the object was modified after it was read (412).
    pub fn is_conflict(&self) -> bool {
        matches!(self.code(), Some(409 | 412))
    }
    /// Returns whether the server does not support a required feature.
    pub fn is_missing_extension(&self) -> bool {
        matches!(self, Self::Extension { .. } | Self::Never { .. })
    }
    /// Returns whether another operation holds the instance's lock, in which case a retry may succeed. The lock can be
    /// held without a visible operation (internal/server/instance/operationlock in both engines).
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::Api { message, .. } | Self::Operation { message, .. } if message.contains("is busy running"))
    }
    /// Returns whether the request needs a member that the cluster considers offline (cmd/incusd/instance_post.go,
    /// lxd/instance_post.go). After a daemon restart, the cluster can consider a reachable member offline until the
    /// next heartbeat.
    pub fn is_offline(&self) -> bool {
        let endings = ["is offline", "is currently offline"];
        matches!(self, Self::Api { message, .. } | Self::Operation { message, .. } if endings.iter().any(|e| message.ends_with(e)))
    }
    /// Returns whether a file request failed before it had any effect, because the socket of the container's file helper
    /// was gone. A helper that exits can remove the socket of another container's helper (`FileSFTPConn` in driver_lxc.go,
    /// <https://github.com/canonical/lxd/issues/18403>).
    pub(crate) fn is_file_helper_lost(&self) -> bool {
        matches!(self, Self::Api { message, .. } if message.contains("forkfile.sock: connect:"))
    }
    /// Returns whether the engine rejected the request permanently, so that an identical retry will fail too.
    ///
    /// The engines return 400 for some invalid options and 500 for others. Every error response therefore counts as
    /// permanent unless it is known to be transient.
    pub fn is_permanent(&self) -> bool {
        self.code().is_some() && !self.is_transient()
    }
    /// Returns whether the error is transient: the engine is starting, stopping or busy, or its database is busy. Both
    /// engines also retry database errors internally (internal/server/db/query/retry.go).
    fn is_transient(&self) -> bool {
        let (Self::Api { code, message, .. } | Self::Operation { code, message, .. }) = self else {
            return false;
        };
        self.is_busy()
            || self.is_offline()
            || matches!(code, 408 | 429 | 502..=504)
            || TRANSIENT_MESSAGES.iter().any(|text| message.contains(text))
    }
    /// Returns whether the engine is starting or its cluster has lost quorum. Neither engine has an error code for
    /// this.
    pub fn is_not_ready(&self) -> bool {
        match self {
            Self::Api { code, message, .. } => {
                *code == 503 || NOT_READY_MESSAGES.iter().any(|text| message.contains(text))
            }
            Self::Timeout { .. } => true,
            _ => false,
        }
    }
    /// Returns whether an evacuation or restore failed because the member is already in that state.
    pub fn is_already_in_state(&self) -> bool {
        matches!(self, Self::Api { message, .. } | Self::Operation { message, .. }
            if ["is already evacuated", "is already restored"].iter().any(|text| message.ends_with(text)))
    }
    /// Returns whether the server was unreachable: the connection failed, was lost or timed out.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Connect { .. } | Self::Http { .. } | Self::Timeout { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_errors_caused_by_lost_quorum() {
        let refused =
            |code, message: &str| Error::Api { request: "GET".into(), code, message: message.into() };
        assert!(refused(500, "Server isn't ready yet").is_not_ready());
        assert!(
            refused(500, "Failed to begin transaction: no available cowsql leader server found")
                .is_not_ready()
        );
        assert!(Error::Timeout { request: "GET".into(), after: Duration::from_secs(1) }.is_not_ready());
        assert!(!refused(404, "Instance not found").is_not_ready());
    }

    #[test]
    fn transient_errors_are_not_permanent() {
        let api =
            |code, message: &str| Error::Api { request: "POST /1.0".into(), code, message: message.into() };
        let failed = |message: &str| Error::Operation {
            request: "POST /1.0".into(),
            code: 400,
            message: message.into(),
        };
        for permanent in [
            api(400, "Config key \"sourc\" is not valid"),
            api(500, "Invalid option for volume \"x\" option \"y\""),
            api(500, "Failed to create storage pool: Unknown driver"),
            failed("Invalid value for network \"br0\" option \"ipv4.address\""),
        ] {
            assert!(permanent.is_permanent(), "{permanent}");
        }
        for transient in [
            api(503, "Server isn't ready yet"),
            api(500, "Failed to begin transaction: database is locked"),
            api(500, "failed to create dqlite connection: no available dqlite leader server found"),
            failed("Instance is busy running a \"stop\" operation"),
            Error::Timeout { request: "GET /1.0".into(), after: Duration::from_secs(1) },
        ] {
            assert!(!transient.is_permanent(), "{transient}");
        }
    }
}
