//! The request bodies that Stead sends to Firecracker, named as in its API specification (`firecracker.yaml`, versions
//! 1.8 to 1.16). Firecracker rejects unknown fields.

use serde::Serialize;
use std::path::{Path, PathBuf};
use stead_core::{
    MacAddress,
    rate_limit::{Limits, Rate},
};

/// `InstanceActionInfo` in the specification.
#[derive(Serialize)]
pub(super) struct Action {
    pub action_type: &'static str,
}

#[derive(Serialize)]
pub(super) struct Metrics {
    pub metrics_path: &'static str,
}

#[derive(Serialize)]
pub(super) struct BootSource {
    pub kernel_image_path: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initrd_path: Option<PathBuf>,
    pub boot_args: String,
}

#[derive(Serialize)]
pub(super) struct MachineConfiguration {
    pub vcpu_count: u32,
    pub mem_size_mib: u64,
}

/// A `MachineConfiguration` that makes snapshots of type `Diff` possible.
#[derive(Serialize)]
pub(super) struct DirtyPageTracking {
    #[serde(flatten)]
    pub size: MachineConfiguration,
    pub track_dirty_pages: bool,
}

#[derive(Serialize)]
pub(super) struct EntropyDevice {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limiter: Option<RateLimiter>,
}

#[derive(Serialize)]
pub(super) struct Balloon {
    pub amount_mib: u64,
    pub deflate_on_oom: bool,
}

#[derive(Serialize)]
pub(super) struct BalloonUpdate {
    pub amount_mib: u64,
}

/// A token bucket. Setting both the size and the refill time to zero disables the limit.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct TokenBucket {
    size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    one_time_burst: Option<u64>,
    refill_time: u64,
}

impl TokenBucket {
    const UNLIMITED: Self = Self { size: 0, one_time_burst: None, refill_time: 0 };
}

impl From<Rate> for TokenBucket {
    fn from(Rate { amount, period_ms, burst }: Rate) -> Self {
        Self { size: amount, one_time_burst: Some(burst).filter(|burst| *burst > 0), refill_time: period_ms }
    }
}

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct RateLimiter {
    #[serde(skip_serializing_if = "Option::is_none")]
    bandwidth: Option<TokenBucket>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ops: Option<TokenBucket>,
}

impl RateLimiter {
    /// Returns the limiter for a new device, or `None` if it has no limits.
    pub(super) fn new(limits: Limits) -> Option<Self> {
        let [bandwidth, ops] = [limits.bytes, limits.ops].map(|rate| rate.map(Into::into));
        (!limits.is_none()).then_some(Self { bandwidth, ops })
    }

    /// Returns the limiter for updating a running device. To remove a limit, the request must explicitly include an
    /// unlimited bucket.
    pub(super) fn for_update(limits: Limits) -> Self {
        let bucket = |rate: Option<Rate>| Some(rate.map_or(TokenBucket::UNLIMITED, Into::into));
        Self { bandwidth: bucket(limits.bytes), ops: bucket(limits.ops) }
    }
}

#[derive(Serialize)]
pub(super) struct Drive {
    pub drive_id: String,
    pub path_on_host: PathBuf,
    pub is_root_device: bool,
    pub is_read_only: bool,
    /// The guest's flush requests reach the host's disk only if this is `Writeback`.
    pub cache_type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub io_engine: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limiter: Option<RateLimiter>,
}

#[derive(Serialize)]
pub(super) struct PartialDrive {
    pub drive_id: String,
    /// Makes Firecracker reopen the file and notify the guest of its size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_on_host: Option<PathBuf>,
    pub rate_limiter: RateLimiter,
}

#[derive(Serialize)]
pub(super) struct NetworkInterface {
    pub iface_id: String,
    pub host_dev_name: String,
    pub guest_mac: MacAddress,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rx_rate_limiter: Option<RateLimiter>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tx_rate_limiter: Option<RateLimiter>,
}

#[derive(Serialize)]
pub(super) struct PartialNetworkInterface {
    pub iface_id: String,
    pub rx_rate_limiter: RateLimiter,
    pub tx_rate_limiter: RateLimiter,
}

/// Selects the NICs that can reach the metadata service. Version 2 requires clients to fetch a session token first.
#[derive(Serialize)]
pub(super) struct MmdsConfig {
    pub version: &'static str,
    pub network_interfaces: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct Vsock<'a> {
    pub guest_cid: u32,
    pub uds_path: &'a Path,
}

#[derive(Serialize)]
pub(super) struct SerialDevice {
    pub rate_limiter: TokenBucket,
}

/// `Vm` in the specification. The state is `Paused` or `Resumed`.
#[derive(Serialize)]
pub(super) struct State {
    pub state: &'static str,
}

#[derive(Serialize)]
pub(super) struct SnapshotCreateParams {
    pub snapshot_type: &'static str,
    pub snapshot_path: &'static str,
    pub mem_file_path: &'static str,
}

#[derive(Serialize)]
pub(super) struct SnapshotLoadParams<'a> {
    pub snapshot_path: &'a Path,
    pub mem_backend: MemoryBackend<'a>,
    pub resume_vm: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub network_overrides: Vec<NetworkOverride>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_realtime: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vsock_override: Option<VsockOverride<'a>>,
}

#[derive(Serialize)]
pub(super) struct VsockOverride<'a> {
    pub uds_path: &'a Path,
}

#[derive(Serialize)]
pub(super) struct MemoryBackend<'a> {
    pub backend_type: &'static str,
    pub backend_path: &'a Path,
}

/// Assigns a tap to a NIC when a snapshot is restored.
#[derive(Serialize)]
pub(super) struct NetworkOverride {
    pub iface_id: String,
    pub host_dev_name: String,
}
