//! The state that a supervisor reports for its machine.

use serde::{Deserialize, Serialize};
use stead_core::format::{Format, Stored};

/// The lifecycle phase of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachinePhase {
    /// The machine is being prepared or rebooted.
    Starting,
    /// The machine's process is running.
    Running,
    /// The machine is shutting down or being cleaned up, and must not be relied on.
    Stopping,
    /// The machine exited normally.
    Stopped,
    /// The machine failed to start, crashed, or could not be cleaned up.
    Failed,
}

/// The state that a machine's supervisor writes to `<dir>/state.json`. The file is up to date only while the supervisor
/// holds the machine's lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineState {
    /// The supervisor's PID. SIGTERM stops the machine gracefully, and SIGQUIT kills it.
    pub supervisor_pid: i32,
    /// The PID of the guest (the node's init or the VMM), once it has started.
    pub machine_pid: Option<i32>,
    /// The number of times this supervisor has booted the machine.
    pub boots: u32,
    pub phase: MachinePhase,
    /// The error, if the machine failed or did not stop gracefully.
    pub error: Option<String>,
    /// The host's boot ID when this state was written. Older versions did not record it.
    #[serde(default)]
    pub host_boot: Option<String>,
    /// Set while the machine is temporarily unavailable but has not exited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absence: Option<Absence>,
}

impl Stored for MachineState {
    const FORMAT: Format = Format::new("machine state");
}

/// Describes a remote machine that is not running at the moment, but may start again without any action from this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absence {
    /// A message that describes the instance's state.
    #[serde(rename = "why")]
    pub reason: String,
    /// Whether the instance is simply stopped or rebooting, as opposed to being unreachable.
    pub is_off: bool,
}
