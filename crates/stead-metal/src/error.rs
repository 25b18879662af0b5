//! The error type of the netboot server.

use std::{io, net::SocketAddr, path::PathBuf};
use stead_agent::{pki::PkiError, tls::TlsError};
use stead_core::{Failure, FailureKind, MacAddress, SpecError, names::NameError};
use stead_image::ImageError;

/// An error that prevents the netboot server from running.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The port is in use, or the address does not belong to this host.
    #[error("cannot listen on {what} {address}")]
    Listen {
        /// `TCP` or `UDP`.
        what: &'static str,
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("cannot {what} {path}")]
    File {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A node spec, or the directory of specs, cannot be read.
    #[error("{}: {error}", .path.display())]
    UnreadableSpec { path: PathBuf, error: io::Error },
    #[error("{}: the file must be named after the machine's MAC address, such as 52-54-00-00-00-01.json", .0.display())]
    SpecName(PathBuf),
    #[error(transparent)]
    InvalidSpec(SpecError),
    #[error("node {node}: {reason}")]
    KernelArguments { node: String, reason: String },
    #[error(
        "node {0} has overlays, but its spec has no `agent` key with which it could authenticate to fetch them"
    )]
    NoKey(String),
    #[error("no machine has the MAC address {0}")]
    UnknownMac(MacAddress),
    #[error("--proxy-dhcp: {0:?} is not a valid interface name")]
    InterfaceName(String),
    #[error("--proxy-dhcp: this host has no interface {0:?}")]
    NoInterface(String),
    #[error("--proxy-dhcp requires --listen with this host's IPv4 address on that interface")]
    ProxyAddress,
    /// A built-in certificate name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("two machines have the MAC address {0}")]
    DuplicateMac(MacAddress),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Certificate(#[from] PkiError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Failure for ServeError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::UnreadableSpec { .. }
            | Self::SpecName(_)
            | Self::InvalidSpec(_)
            | Self::KernelArguments { .. }
            | Self::NoKey(_)
            | Self::UnknownMac(_)
            | Self::InterfaceName(_)
            | Self::NoInterface(_)
            | Self::ProxyAddress
            | Self::DuplicateMac(_) => FailureKind::BadInput,
            Self::Image(source) => source.failure_kind(),
            _ => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Listen { address, source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                Some(format!("port {} requires root; run as root, or disable the service that uses this port", address.port()))
            }
            Self::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => Some(
                "run `ss -lntup` to see which process is using the port; a DHCP server on this host must share port 67, as dnsmasq does with --bind-interfaces".to_owned(),
            ),
            Self::File { path, .. } if path.starts_with(crate::IPXE_DIR) => {
                Some("install iPXE with `apt-get install ipxe`".to_owned())
            }
            Self::Image(source) => source.hint(),
            _ => None,
        }
    }
}
