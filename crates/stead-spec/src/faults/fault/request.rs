//! The faults that a node injects into itself. Except for damage to a file, each request is idempotent, and lasts at
//! most until the node reboots.

use crate::faults::{CrashPoint, Damage, FilePattern, Moment, Process, Reaction, WireFaults};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The body of `POST /v1/fault`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", deny_unknown_fields)]
pub enum FaultRequest {
    /// Kills a process. With `hold`, it stays dead until [`Self::Release`].
    Kill {
        process: Process,
        hold: bool,
    },
    /// Stops a service with its stop signal, and starts it again. With `hold`, that waits for [`Self::Release`].
    Restart {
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
    /// Reports the addresses of a pod.
    PodAddresses {
        pod: Process,
    },
    /// Sets the rules that have this name, on those of their pods that this node has. An empty list removes them.
    /// Two rules that drop addresses are a partition: every node then stops forwarding between those addresses.
    PodTraffic {
        name: String,
        rules: Vec<PodRule>,
    },
    /// Writes a random part of the unsynced pages to the disks, as the kernel may at any time.
    WriteBack {
        percent: f64,
    },
    /// Damages one of the matching files on the disks.
    Damage {
        file: FilePattern,
        damage: Damage,
    },
    /// Waits for a moment of a service, and reacts to it. With `hold`, a killed service stays dead until
    /// [`Self::Disarm`].
    Arm {
        id: u64,
        process: Process,
        moment: Moment,
        reaction: Reaction,
        hold: bool,
    },
    /// Reports whether the moment has come. With `is_last`, it is no longer awaited.
    Inspect {
        id: u64,
        is_last: bool,
    },
    /// Removes a trigger, and releases its call or service.
    Disarm {
        id: u64,
    },
    /// Reports the calls that the watched services have made on the disks since the last such request.
    Survey,
}

/// What happens to the traffic of one pod.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PodRule {
    pub pod: Process,
    pub effect: TrafficEffect,
    /// With [`TrafficEffect::DropAddresses`], the peer's [`FaultOutcome::masqueraded_as`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peer_masqueraded_as: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficEffect {
    Impair(WireFaults),
    DropApiServer,
    DropAddresses(Vec<IpAddr>),
}

/// The response to `POST /v1/fault`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultOutcome {
    /// Whether the node has the target. If not, nothing was changed.
    pub found: bool,
    /// For [`FaultRequest::Inspect`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fired: Option<Fired>,
    /// For [`FaultRequest::Survey`]: each crash point, and how often it was passed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub crash_points: Vec<(CrashPoint, u64)>,
    /// For [`FaultRequest::Survey`]: the files of those points whose filesystem cannot fail a single write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without_failed_writes: Vec<FilePattern>,
    /// For [`FaultRequest::PodAddresses`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// For [`FaultRequest::PodAddresses`]: the addresses of this node that the pod's packets may have when they reach
    /// another node's NodePort or host port.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub masqueraded_as: Vec<IpAddr>,
    /// For [`FaultRequest::PodAddresses`]: whether the node stops forwarding between partitioned pods. Nodes before
    /// revision 10 do not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub separates_pods: bool,
}

/// The moment of a trigger has come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fired {
    pub ago_us: u64,
    /// Whether the call is still being held, so that the reaction has not begun.
    pub is_holding: bool,
    /// The call and its file, or `a log line`.
    pub cause: String,
}
