//! API types for instances and their state, snapshots and backups.

use super::{Config, Devices, config, nullable};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The type of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum InstanceKind {
    /// A system container.
    #[default]
    Container,
    /// A virtual machine.
    VirtualMachine,
}

/// A container or virtual machine. The state is included only if it was requested (`recursion=2`).
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
pub struct Instance {
    /// The instance name.
    pub name: String,
    /// The instance's project.
    #[serde(default)]
    pub project: String,
    /// Either `container` or `virtual-machine`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// The status, such as `Running` or `Stopped`.
    #[serde(default)]
    pub status: String,
    /// The member that hosts the instance, or `none` if the server is not clustered.
    #[serde(default)]
    pub location: String,
    /// The CPU architecture.
    #[serde(default)]
    pub architecture: String,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// Whether the instance is deleted when it stops.
    #[serde(default)]
    pub ephemeral: bool,
    /// Whether the instance has a saved state to resume from.
    #[serde(default)]
    pub stateful: bool,
    /// The configuration set directly on the instance.
    #[serde(default, deserialize_with = "config")]
    pub config: Config,
    /// The effective configuration, including keys inherited from profiles.
    #[serde(default, deserialize_with = "config")]
    pub expanded_config: Config,
    /// The devices set directly on the instance.
    #[serde(default, deserialize_with = "nullable")]
    pub devices: Devices,
    /// The effective devices, including those inherited from profiles.
    #[serde(default, deserialize_with = "nullable")]
    pub expanded_devices: Devices,
    /// The applied profiles, in order.
    #[serde(default, deserialize_with = "nullable")]
    pub profiles: Vec<String>,
    /// When the instance was created.
    #[serde(default)]
    pub created_at: String,
    /// When the instance was last started. A date in 1970 means never.
    #[serde(default)]
    pub last_used_at: String,
    /// The runtime state, if it was requested and is available.
    #[serde(default)]
    pub state: Option<InstanceState>,
    /// The snapshots, if they were requested.
    #[serde(default)]
    pub snapshots: Option<Vec<Snapshot>>,
    /// The backups stored on the server, if they were requested.
    #[serde(default)]
    pub backups: Option<Vec<Backup>>,
}

impl Instance {
    /// The configuration key that determines whether the engine restarts an instance after its host reboots or its
    /// member is restored from evacuation. Stopping the instance explicitly sets the key to `STOPPED`.
    pub const LAST_POWER: &str = "volatile.last_state.power";

    /// Returns whether the instance was running when its host was shut down or evacuated.
    pub fn was_running(&self) -> bool {
        self.config.get(Self::LAST_POWER).is_some_and(|power| power == "RUNNING")
    }
    /// Returns the fields that a `PUT` can change.
    pub fn writable(&self) -> InstancePut {
        InstancePut {
            architecture: self.architecture.clone(),
            config: self.config.clone(),
            devices: self.devices.clone(),
            ephemeral: self.ephemeral,
            profiles: self.profiles.clone(),
            stateful: self.stateful,
            description: self.description.clone(),
        }
    }
    /// Returns the instance's global-scope IP addresses, excluding the loopback interface.
    pub fn global_addresses(&self) -> Vec<String> {
        self.state
            .iter()
            .flat_map(|s| &s.network)
            .filter(|(name, _)| name.as_str() != "lo")
            .flat_map(|(_, n)| &n.addresses)
            .filter(|a| a.scope == "global")
            .map(|a| a.address.clone())
            .collect()
    }
}

/// The fields of [`Instance`] that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct InstancePut {
    /// The CPU architecture.
    pub architecture: String,
    /// The configuration set directly on the instance.
    pub config: Config,
    /// The devices set directly on the instance.
    pub devices: Devices,
    /// Whether the instance is deleted when it stops.
    pub ephemeral: bool,
    /// The applied profiles, in order.
    pub profiles: Vec<String>,
    /// Whether the instance has a saved state to resume from.
    pub stateful: bool,
    /// A free-form description.
    pub description: String,
}

/// The runtime state of an instance.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct InstanceState {
    /// The status, such as `Running`.
    pub status: String,
    /// The host PID of the instance's init process, or 0 if it is stopped.
    pub pid: i64,
    /// The number of processes, or -1 if unknown.
    pub processes: i64,
    /// CPU usage.
    pub cpu: InstanceCpu,
    /// Memory usage.
    pub memory: InstanceMemory,
    /// Disk usage, keyed by device name.
    #[serde(deserialize_with = "nullable")]
    pub disk: BTreeMap<String, InstanceDisk>,
    /// Network interfaces, keyed by name.
    #[serde(deserialize_with = "nullable")]
    pub network: BTreeMap<String, InstanceNetwork>,
    /// When the instance was started. Empty if the server does not report it.
    pub started_at: String,
}

/// An instance's CPU usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct InstanceCpu {
    /// CPU time since the instance started, in nanoseconds, or -1 if unknown.
    #[serde(rename = "usage")]
    pub usage_ns: i64,
}

/// An instance's memory usage, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct InstanceMemory {
    /// Current usage.
    pub usage: i64,
    /// Peak usage.
    pub usage_peak: i64,
    /// The memory limit, or 0 if the server does not report it.
    pub total: i64,
    /// Swap usage.
    pub swap_usage: i64,
}

/// The usage of an instance's disk, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct InstanceDisk {
    /// Current usage.
    pub usage: i64,
    /// The size limit, or 0 if there is none or the server does not report it.
    pub total: i64,
}

/// The state of an instance's network interface.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct InstanceNetwork {
    /// The interface's IP addresses.
    #[serde(deserialize_with = "nullable")]
    pub addresses: Vec<InstanceAddress>,
    /// Traffic counters.
    #[serde(deserialize_with = "nullable")]
    pub counters: Traffic,
    /// The MAC address.
    pub hwaddr: String,
    /// The name of the interface's peer on the host.
    pub host_name: String,
    /// MTU in bytes.
    pub mtu: i64,
    /// Either `up` or `down`.
    pub state: String,
}

/// Traffic counters since the interface was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Bytes received.
    pub bytes_received: i64,
    /// Bytes sent.
    pub bytes_sent: i64,
    /// Packets received.
    pub packets_received: i64,
    /// Packets sent.
    pub packets_sent: i64,
}

/// An IP address of an instance's network interface.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct InstanceAddress {
    /// Either `inet` or `inet6`.
    pub family: String,
    /// The IP address.
    pub address: String,
    /// One of `global`, `link` and `local`.
    pub scope: String,
}

/// An instance backup stored on the server.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
pub struct Backup {
    /// The backup name.
    pub name: String,
}

/// A snapshot of an instance.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
pub struct Snapshot {
    /// The snapshot name, without the instance name.
    pub name: String,
    /// Whether the snapshot includes the runtime state.
    #[serde(default)]
    pub stateful: bool,
    /// When the snapshot was created.
    #[serde(default)]
    pub created_at: String,
    /// When the snapshot expires. A date in year 1 means never.
    #[serde(default, deserialize_with = "nullable")]
    pub expires_at: String,
    /// The size in bytes, or -1 or 0 if unknown.
    #[serde(default)]
    pub size: i64,
}
