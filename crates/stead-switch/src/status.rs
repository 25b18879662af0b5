//! A snapshot of a switch's ports, counters and MAC table.

use crate::{fault::Faults, table::LearnedAddress};
use serde::{Deserialize, Serialize};

/// A snapshot of a switch's state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub pid: u32,
    /// The random seed for fault injection.
    pub seed: u64,
    /// The number of ports.
    pub size: usize,
    /// The ports that have been used or have faults. All other ports are omitted.
    pub ports: Vec<PortStatus>,
    /// The learned MAC addresses.
    pub addresses: Vec<LearnedAddress>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PortStatus {
    /// Port numbers start at 1.
    pub number: usize,
    /// The name of the current or most recent machine.
    pub name: Option<String>,
    /// The machine's process ID.
    pub pid: Option<u32>,
    #[serde(rename = "connected")]
    pub is_connected: bool,
    /// Whether the current or most recent connection is a tunnel to another switch. Omitted from JSON when false.
    #[serde(rename = "trunk", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_trunk: bool,
    /// The port's group in a partition, starting at 1. Omitted for ports that the partition does not list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<usize>,
    /// Traffic from the machine.
    pub from: DirectionStatus,
    /// Traffic to the machine.
    pub to: DirectionStatus,
}

impl PortStatus {
    /// Returns whether either direction has faults.
    pub fn has_faults(&self) -> bool {
        [&self.from, &self.to].iter().any(|direction| direction.faults != Faults::default())
    }
}

/// Counters for one direction of a port since the switch started.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DirectionStatus {
    pub frames: u64,
    pub bytes: u64,
    /// Frames discarded by injected faults.
    pub lost: u64,
    /// Frames discarded because they were malformed or because a queue was full.
    pub dropped: u64,
    pub faults: Faults,
}
