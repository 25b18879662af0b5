//! API types for networks.

use super::{Config, Traffic, config, nullable};
use serde::{Deserialize, Serialize};

/// A managed network or an unmanaged host interface.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Network {
    /// The network name.
    pub name: String,
    /// The network type, such as `bridge` or `physical`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// Whether the engine manages the network.
    #[serde(default)]
    pub managed: bool,
    /// The network's configuration keys.
    #[serde(default, deserialize_with = "config")]
    pub config: Config,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// The status, such as `Created`.
    #[serde(default)]
    pub status: String,
    /// The API paths of the objects that use the network.
    #[serde(default, deserialize_with = "nullable")]
    pub used_by: Vec<String>,
    /// The members on which the network exists.
    #[serde(default, deserialize_with = "nullable")]
    pub locations: Vec<String>,
}

impl Network {
    /// Returns the fields that a `PUT` can change.
    pub fn writable(&self) -> NetworkPut {
        NetworkPut { config: self.config.clone(), description: self.description.clone() }
    }
}

/// The fields of [`Network`] that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct NetworkPut {
    /// The network's configuration keys.
    pub config: Config,
    /// A free-form description.
    pub description: String,
}

/// The state of a network on one member, from `GET /1.0/networks/NAME/state`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct NetworkState {
    /// The interface's IP addresses.
    #[serde(default, deserialize_with = "nullable")]
    pub addresses: Vec<NetworkAddress>,
    /// Traffic counters.
    #[serde(default, deserialize_with = "nullable")]
    pub counters: Traffic,
    /// The MAC address.
    #[serde(default)]
    pub hwaddr: String,
    /// MTU in bytes.
    #[serde(default)]
    pub mtu: i64,
    /// Either `up` or `down`.
    #[serde(default)]
    pub state: String,
    /// The interface type, such as `broadcast` or `loopback`.
    #[serde(rename = "type", default)]
    pub kind: String,
}

/// An IP address of a network's host interface.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct NetworkAddress {
    /// Either `inet` or `inet6`.
    pub family: String,
    /// The IP address.
    pub address: String,
    /// The prefix length, as a string.
    #[serde(default)]
    pub netmask: String,
    /// One of `global`, `link` and `local`.
    #[serde(default)]
    pub scope: String,
}

/// A DHCP lease or static address assignment.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct NetworkLease {
    /// The client's hostname.
    #[serde(default)]
    pub hostname: String,
    /// The client's MAC address.
    #[serde(default)]
    pub hwaddr: String,
    /// The leased IP address.
    pub address: String,
    /// One of `static`, `dynamic`, `gateway` and `uplink`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// The member that hosts the client.
    #[serde(default)]
    pub location: String,
}
