//! What happens to machines, for people and programs.

use serde::Serialize;
use std::{fmt, net::IpAddr, sync::Arc};
use stead_model::MacAddress;

/// Gets every event.
pub type Tell = Arc<dyn Fn(Event) + Send + Sync>;

/// An event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum Event {
    /// A machine that nobody has named wants to boot.
    Stranger {
        /// Its address.
        mac: MacAddress,
    },
    /// Firmware got iPXE's name, or the address of its script.
    Offered {
        /// The machine.
        mac: MacAddress,
        /// What.
        file: String,
    },
    /// A machine got its script.
    Booting {
        /// The machine.
        mac: MacAddress,
        /// Its node.
        node: String,
    },
    /// It begins to load the image.
    Loading {
        /// The machine.
        mac: MacAddress,
        /// Its node.
        node: String,
    },
    /// Its spec was given out.
    Claimed {
        /// The machine.
        mac: MacAddress,
        /// Its node.
        node: String,
        /// Who got it: the machine, unless somebody was faster.
        to: IpAddr,
    },
    /// Somebody asked for a spec and did not get it.
    Refused {
        /// For which machine.
        mac: MacAddress,
        /// Who.
        from: IpAddr,
        /// Why not.
        why: String,
    },
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stranger { mac } => write!(f, "{mac}  is not known: add it and restart `stead serve`"),
            Self::Offered { mac, file } => write!(f, "{mac}  was sent to {file}"),
            Self::Booting { mac, node } => write!(f, "{mac}  boots as {node}"),
            Self::Loading { mac, node } => write!(f, "{mac}  {node} loads its image"),
            Self::Claimed { mac, node, to } => write!(f, "{mac}  {node} has its spec, at {to}"),
            Self::Refused { mac, from, why } => write!(f, "{mac}  the spec was refused to {from}: {why}"),
        }
    }
}
