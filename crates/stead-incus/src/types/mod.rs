//! API objects, limited to the fields that Stead uses.
//!
//! Unknown keys are ignored, because newer servers add keys. Timestamps are RFC 3339 strings, and sizes are in bytes.
//!
//! Each object's writable fields have a separate `…Put` type. To update an object, fetch it, call `writable`, change
//! the result and send it back with the ETag.

mod cluster;
mod event;
mod image;
mod instance;
mod network;
mod operation;
mod resources;
mod server;
mod storage;

pub use cluster::{
    Cluster, ClusterGroup, ClusterGroupPut, Member, MemberConfigKey, MemberPut, MemberState, SystemInfo,
};
pub use event::{Event, EventKind, Lifecycle};
pub use image::{Image, ImageAlias, ImagePut};
pub use instance::{
    Backup, Instance, InstanceAddress, InstanceCpu, InstanceDisk, InstanceKind, InstanceMemory,
    InstanceNetwork, InstancePut, InstanceState, Snapshot, Traffic,
};
pub use network::{Network, NetworkAddress, NetworkLease, NetworkPut, NetworkState};
pub use operation::{OperationStatus, Outcome, Progress};
pub use resources::{Cpu, CpuCore, CpuSocket, CpuThread, Load, Memory, MemoryNode, Resources, System};
pub use server::{
    Certificate, Environment, Profile, ProfilePut, Project, ProjectPut, ProjectState, ProjectUsage, Server,
    Warning,
};
pub use storage::{Amount, StoragePool, StoragePoolPut, StorageSpace, Volume, VolumePut, VolumeState};

use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;

/// Configuration keys and their values.
pub type Config = BTreeMap<String, String>;
/// Device configurations, keyed by device name.
pub type Devices = BTreeMap<String, Config>;

/// Deserializes `null` as the default value, because Go writes nil maps and slices as `null`.
fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(d: D) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(d)?.unwrap_or_default())
}

/// Deserialises a configuration map and converts non-string values to strings. Old LXD versions return such values for
/// `GET /1.0`.
fn config<'de, D: Deserializer<'de>>(d: D) -> Result<Config, D::Error> {
    let raw: BTreeMap<String, Value> = nullable(d)?;
    Ok(raw
        .into_iter()
        .map(|(k, v)| match v {
            Value::String(s) => (k, s),
            Value::Null => (k, String::new()),
            other => (k, other.to_string()),
        })
        .collect())
}
