//! Errors returned by the agent client.

use crate::{frame::MAX_PAYLOAD, tls::TlsError};
use std::{error::Error as StdError, io, net::SocketAddr, time::Duration};
use stead_core::{Failure, FailureKind, NodeName};
use stead_spec::agent::ErrorBody;

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The client identity or the node name is invalid.
    #[error("cannot create an agent client for {node}")]
    Identity {
        node: NodeName,
        #[source]
        source: TlsError,
    },
    /// The connection failed, was lost or timed out.
    #[error("cannot {operation} on {node}: the agent at {address} is unreachable")]
    Unreachable {
        operation: &'static str,
        node: NodeName,
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// The request was sent over a working connection, but its result did not arrive in time.
    #[error("cannot {operation} on {node}: the request timed out after {:.0} s", time_limit.as_secs_f64())]
    Timeout { operation: &'static str, node: NodeName, time_limit: Duration },
    /// The client or the node rejected the other's certificate.
    #[error("cannot {operation} on {node}: TLS handshake with {address} failed")]
    Tls {
        operation: &'static str,
        node: NodeName,
        address: SocketAddr,
        #[source]
        source: Box<rustls::Error>,
    },
    /// The agent responded with an error status.
    #[error("cannot {operation} on {node}: {}", body.error)]
    Status {
        operation: &'static str,
        node: NodeName,
        /// HTTP status code.
        code: u16,
        body: ErrorBody,
    },
    /// The node runs an older agent that does not have this route.
    #[error("cannot {operation} on {node}: it still runs the stead-node of an earlier release")]
    Unsupported { operation: &'static str, node: NodeName },
    /// The agent supports only a newer protocol version and rejected the request.
    #[error(
        "cannot {operation} on {node}: its agent is from a newer Stead (protocol {agent_version}, this release \
         supports up to {client_version}): upgrade Stead"
    )]
    Version {
        operation: &'static str,
        node: NodeName,
        agent_version: u32,
        /// Always [`stead_spec::agent::PROTOCOL`].
        client_version: u32,
    },
    /// The command and its environment do not fit in one frame.
    #[error(
        "cannot {operation} on {node}: the command and its environment total {length} bytes, but the limit \
         is {MAX_PAYLOAD}"
    )]
    TooLong {
        operation: &'static str,
        node: NodeName,
        /// Length of the request in bytes.
        length: usize,
    },
    /// The request cannot be encoded, or the response violates the protocol.
    #[error("cannot {operation} on {node}: agent protocol error")]
    Protocol {
        operation: &'static str,
        node: NodeName,
        #[source]
        source: Box<dyn StdError + Send + Sync>,
    },
    /// The reader or writer supplied by the caller failed.
    #[error("cannot {operation} on {node}: local I/O error")]
    Local {
        operation: &'static str,
        node: NodeName,
        #[source]
        source: io::Error,
    },
}

impl ClientError {
    /// Returns whether the agent could not be reached or did not answer, in which case a retry may succeed.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Timeout { .. })
    }
    /// Returns whether the agent requires a newer protocol version, in which case a retry cannot succeed.
    pub fn is_version_mismatch(&self) -> bool {
        matches!(self, Self::Version { .. })
    }
}

/// A malformed request (400), a missing object (404) and an oversized command all count as bad input.
impl Failure for ClientError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Status { code: 400 | 404, .. } | Self::TooLong { .. } => FailureKind::BadInput,
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Status { body, .. } => body.hint.clone(),
            Self::TooLong { .. } => {
                Some("pass large data on standard input, or copy it to the node with `stead node cp` first".into())
            }
            Self::Unsupported { .. } => Some(
                "restart the node with `stead node stop` and `stead node start`; to restart all nodes one at a time, rebuild \
                 their image and run `stead up CLUSTER`"
                    .into(),
            ),
            Self::Version { .. } => {
                Some("use the Stead release that started the node, or a newer one".into())
            }
            _ => None,
        }
    }
}

/// Finds the first error of type `T` in an error chain. The search also covers an error wrapped in an [`io::Error`],
/// which the `source` method would skip.
pub(crate) fn find<'a, T: StdError + 'static>(error: &'a (dyn StdError + 'static)) -> Option<&'a T> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        next = match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(inner) => Some(inner),
            None => error.source(),
        };
    }
    None
}
