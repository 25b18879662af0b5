//! The power state that a command asks for.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use stead_core::{ImageName, NodeName};

/// A desired power state, and how the nodes reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Power {
    /// Start the nodes that are stopped.
    On,
    /// Stop the nodes cleanly.
    Off,
    /// Cut the power.
    Kill,
    /// Cut the power and start the nodes again.
    Reset,
    /// Reboot the nodes through their agents.
    Reboot(RebootOptions),
    /// Stop the nodes cleanly and start them with their desired configuration, without waiting for their peers.
    Restart,
}

/// The nodes whose power state changes. All other nodes are left as they are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PowerGoal {
    pub nodes: BTreeSet<NodeName>,
    pub power: Power,
}

impl Power {
    pub fn ends_off(&self) -> bool {
        matches!(self, Self::Off | Self::Kill)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootOptions {
    /// How long the node's services may take to stop.
    pub deadline_s: u32,
    /// The image for an A/B update of a bare-metal node.
    pub image: Option<ImageName>,
    /// Whether the step ends as soon as the reboot has started.
    pub no_wait: bool,
}
