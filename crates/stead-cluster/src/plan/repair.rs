//! The part of a plan that comes before its steps.

use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt};
use stead_core::NodeName;

/// A change without which the nodes could not be observed reliably.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Repair {
    /// An interrupted command has begun these shutdowns.
    FinishStops {
        nodes: BTreeSet<NodeName>,
    },
    StopOrphans,
    ReplaceNetworkSupervisor,
    /// The node cannot resume from a snapshot's memory, and boots from its disks.
    DiscardMemory {
        node: NodeName,
        reason: String,
    },
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FinishStops { nodes } => {
                let names: Vec<&str> = nodes.iter().map(NodeName::as_str).collect();
                write!(f, "finish the interrupted shutdown of {}", names.join(", "))
            }
            Self::StopOrphans => f.write_str("stop the machines whose files are missing"),
            Self::ReplaceNetworkSupervisor => {
                f.write_str("replace the network's supervisor, which is from an older Stead release")
            }
            Self::DiscardMemory { node, reason } => {
                write!(f, "discard the saved memory of {node}, because {reason}")
            }
        }
    }
}
