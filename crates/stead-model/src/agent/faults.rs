//! The faults that a node injects into itself. Each request is idempotent, and lasts at most until the node reboots.

use crate::faults::Process;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The body of `POST /v1/fault`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
pub enum FaultRequest {
    /// Kills a process. With `hold`, it stays dead until [`Self::Release`].
    Kill {
        process: Process,
        hold: bool,
    },
    Release {
        process: Process,
    },
    Pause {
        process: Process,
    },
    Resume {
        process: Process,
    },
    /// Allocates or frees all free space of the filesystem on the disk with this serial number.
    Fill {
        disk: String,
        full: bool,
    },
    /// Sets the distance of the system clock from the correct time.
    Clock {
        offset_us: i64,
    },
    /// Replaces the set of neighbours to which the node's frames are lost.
    Silence {
        neighbours: Vec<IpAddr>,
    },
}

/// The response to `POST /v1/fault`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultOutcome {
    /// Whether the node has the target. If not, nothing was changed.
    pub found: bool,
}
