//! Events that the netboot server reports about booting machines.

use serde::Serialize;
use std::{fmt, net::IpAddr, sync::Arc};
use stead_core::MacAddress;

/// A callback that receives every event.
pub type EventSink = Arc<dyn Fn(Event) + Send + Sync>;

/// A step in a machine's network boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum Event {
    /// A machine that is not in the inventory tried to boot.
    #[serde(rename = "stranger")]
    UnknownMachine { mac: MacAddress },
    /// The firmware was offered the iPXE binary, or iPXE was offered its script.
    Offered {
        mac: MacAddress,
        /// The boot file name or script URL.
        file: String,
    },
    /// UEFI firmware was offered iPXE, but did not start it.
    IpxeNotStarted { mac: MacAddress },
    /// A machine fetched its iPXE script.
    Booting { mac: MacAddress, node: String },
    /// A machine started downloading the image.
    Loading { mac: MacAddress, node: String },
    /// A machine's spec was delivered.
    Claimed {
        mac: MacAddress,
        node: String,
        /// The address that received the spec. If another host used the machine's ticket first, this is that host's
        /// address.
        to: IpAddr,
    },
    /// A request for a spec or an overlay was rejected.
    Refused {
        mac: MacAddress,
        /// The address that sent the request.
        from: IpAddr,
        #[serde(rename = "why")]
        reason: String,
    },
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownMachine { mac } => {
                write!(f, "{mac}  unknown machine; it boots once it is added")
            }
            Self::Offered { mac, file } => write!(f, "{mac}  offered {file}"),
            Self::IpxeNotStarted { mac } => write!(
                f,
                "{mac}  has not started iPXE, which is not signed; turn Secure Boot off, or boot from a disk \
                 written with `stead image disk --secure-boot`; if iPXE starts but hangs, pass --snp"
            ),
            Self::Booting { mac, node } => write!(f, "{mac}  booting as {node}"),
            Self::Loading { mac, node } => write!(f, "{mac}  {node} is downloading its image"),
            Self::Claimed { mac, node, to } => write!(f, "{mac}  {node} received its spec at {to}"),
            Self::Refused { mac, from, reason: why } => {
                write!(f, "{mac}  rejected a request from {from}: {why}")
            }
        }
    }
}
