//! Events and errors of the tunnels between pods.

use std::{fmt, io, net::SocketAddr, path::PathBuf, time::Duration};
use stead_agent::tls::TlsError;
use stead_core::{Failure, NodeName};
use stead_os::chain;
use stead_switch::frame::TooLong;

/// A change in the state of a tunnel, for logging.
#[derive(Debug)]
pub enum Event {
    /// A tunnel was established.
    Connected { peer: NodeName, address: SocketAddr },
    /// A tunnel was closed.
    Disconnected { peer: NodeName, reason: DisconnectReason },
    /// A connection attempt failed. It is retried, and reported again only if the reason changes.
    Refused {
        /// The address that was dialled, or the source of an incoming connection.
        address: SocketAddr,
        reason: ConnectError,
    },
    /// accept(2) failed.
    AcceptFailed(io::Error),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connected { peer, address } => write!(f, "{peer} is connected ({address})"),
            Self::Disconnected { peer, reason } => write!(f, "{peer} is disconnected: {}", chain(reason)),
            Self::Refused { address, reason } => {
                write!(f, "cannot establish a tunnel with {address}: {}", chain(reason))
            }
            Self::AcceptFailed(e) => write!(f, "cannot accept connections from other pods: {e}"),
        }
    }
}

/// The reason that a tunnel was closed.
#[derive(Debug, thiserror::Error)]
pub enum DisconnectReason {
    #[error("the peer closed the tunnel")]
    Closed,
    /// The keepalive timed out, because the peer, its node or the network failed.
    #[error("no data received for {} s", .0.as_secs_f64())]
    TimedOut(Duration),
    #[error("the peer was removed from the peer list")]
    Unlisted,
    #[error("the connection failed")]
    Connection(#[source] io::Error),
    #[error("the peer sent a malformed frame")]
    Frame(#[from] TooLong),
    #[error("the local switch closed the tunnel")]
    Switch,
}

/// The reason that a tunnel could not be established.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("cannot connect")]
    Unreachable(#[source] io::Error),
    /// A certificate is expired or not issued by the cluster CA, or the other end is not a pod.
    #[error("the TLS handshake failed")]
    Handshake(#[source] io::Error),
    #[error("the peer's certificate does not contain a node name")]
    MissingName,
    #[error("the peer has the same name as this pod ({0}); pod names must be unique")]
    DuplicateName(NodeName),
    #[error("another pod named {name} is already connected from {other}; pod names must be unique")]
    NameInUse {
        name: NodeName,
        /// The address of the pod that is already connected.
        other: SocketAddr,
    },
    #[error("{0} is already connected to another pod with this pod's name; pod names must be unique")]
    Denied(NodeName),
    #[error("{0} does not list this pod as a peer")]
    Unlisted(NodeName),
    #[error("cannot connect to the local switch at {}", .path.display())]
    Switch {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// An error that prevents the LAN from starting.
#[derive(Debug, thiserror::Error)]
pub enum LanError {
    #[error("cannot listen for other pods on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A certificate was issued to another name, so peers would misidentify this pod.
    #[error("the {what} certificate was not issued to {name}")]
    Owner {
        /// `server` or `client`.
        what: &'static str,
        name: NodeName,
    },
    #[error("cannot generate random numbers")]
    Random(#[from] io::Error),
}

impl Failure for LanError {}
