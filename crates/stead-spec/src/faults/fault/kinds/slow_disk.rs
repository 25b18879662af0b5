//! Limits the operations per second of a disk.

use super::{Effect, Kind, Random};
use crate::{
    Backend,
    faults::{CallError, Means, Setting},
};
use serde::{Deserialize, Serialize};
use stead_core::NodeName;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlowDisk {
    pub node: NodeName,
    /// The serial number.
    pub disk: String,
    pub iops: u32,
}

impl Kind for SlowDisk {
    type Value = u32;
    const IS_OF_DISK: bool = true;
    const STORAGE_ERROR: Option<CallError> = None;
    const SLOWS_MACHINE: bool = true;

    fn check(iops: u32) -> Result<(), String> {
        // cgroup v2 rejects a limit of 1.
        if iops < 2 { Err("`iops` must be at least 2".to_owned()) } else { Ok(()) }
    }

    fn new(node: NodeName, disk: String, iops: u32) -> Self {
        Self { node, disk, iops }
    }
}

impl Effect for SlowDisk {
    fn target(&self) -> (&NodeName, Option<&str>) {
        (&self.node, Some(&self.disk))
    }

    fn describe(&self) -> String {
        format!("limited to {} IOPS", self.iops)
    }

    fn obstacle(&self, _: Backend) -> Option<String> {
        None
    }

    fn means(&self, is_on: bool) -> Means<'_> {
        Means::Backend(Setting::DiskLimit(&self.disk, is_on.then_some(self.iops)))
    }
}

impl Random for SlowDisk {
    fn random(number: u64) -> u32 {
        [5, 10, 20, 50][(number % 4) as usize]
    }
}
