//! API types for `GET /1.0/resources`, limited to the fields that placement uses.

use super::nullable;
use serde::Deserialize;

/// The hardware resources of a member.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Resources {
    /// CPU count and topology.
    #[serde(default)]
    pub cpu: Cpu,
    /// Memory capacity and usage.
    #[serde(default)]
    pub memory: Memory,
    /// The system load, or `None` if the server lacks the `resources_load` extension.
    #[serde(default)]
    pub load: Option<Load>,
    /// The machine's type and vendor.
    #[serde(default)]
    pub system: System,
}

/// A member's CPUs.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct Cpu {
    /// The CPU architecture.
    pub architecture: String,
    /// Number of hardware threads.
    pub total: u64,
    /// The CPU sockets.
    #[serde(deserialize_with = "nullable")]
    pub sockets: Vec<CpuSocket>,
}

/// A physical CPU package.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct CpuSocket {
    /// The model name.
    pub name: String,
    /// The vendor name.
    pub vendor: String,
    /// The socket's cores.
    #[serde(deserialize_with = "nullable")]
    pub cores: Vec<CpuCore>,
}

/// A CPU core.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct CpuCore {
    /// The core's index within its socket.
    pub core: u64,
    /// The core's hardware threads.
    #[serde(deserialize_with = "nullable")]
    pub threads: Vec<CpuThread>,
}

/// A hardware thread.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct CpuThread {
    /// The CPU ID, as used in `limits.cpu`.
    pub id: i64,
    /// The thread's NUMA node.
    pub numa_node: u64,
    /// Whether the thread is online.
    pub online: bool,
    /// Whether the thread is isolated from the kernel scheduler.
    pub isolated: bool,
}

/// A member's memory, in bytes.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct Memory {
    /// Total memory.
    pub total: u64,
    /// Memory in use, excluding caches.
    pub used: u64,
    /// Memory reserved for huge pages.
    pub hugepages_total: u64,
    /// Huge page memory in use.
    pub hugepages_used: u64,
    /// The memory of each NUMA node.
    #[serde(deserialize_with = "nullable")]
    pub nodes: Vec<MemoryNode>,
}

/// The memory of one NUMA node.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct MemoryNode {
    /// The NUMA node's index.
    pub numa_node: u64,
    /// Total memory in bytes.
    pub total: u64,
    /// Memory in use, in bytes.
    pub used: u64,
}

/// A member's load averages and process count.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Load average over one minute.
    #[serde(rename = "Average1Min")]
    pub average_1_min: f64,
    /// Load average over five minutes.
    #[serde(rename = "Average5Min")]
    pub average_5_min: f64,
    /// Load average over ten minutes.
    #[serde(rename = "Average10Min")]
    pub average_10_min: f64,
    /// Number of processes.
    #[serde(rename = "Processes")]
    pub processes: i64,
}

/// Identifies the machine that a member runs on.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct System {
    /// The system UUID.
    pub uuid: String,
    /// The system vendor.
    pub vendor: String,
    /// The product name.
    pub product: String,
    /// One of `physical`, `virtual-machine` and `container`.
    #[serde(rename = "type")]
    pub kind: String,
}
