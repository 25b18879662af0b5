//! Uses up the free space of a disk's filesystem.

use super::{Effect, Kind, Random};
use crate::{
    Backend,
    faults::{CallError, FaultRequest, Means},
};
use serde::{Deserialize, Serialize};
use stead_core::NodeName;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FullDisk {
    pub node: NodeName,
    /// The serial number.
    pub disk: String,
}

impl Kind for FullDisk {
    type Value = ();
    const IS_OF_DISK: bool = true;
    const STORAGE_ERROR: Option<CallError> = Some(CallError::Enospc);
    const SLOWS_MACHINE: bool = false;

    fn check((): ()) -> Result<(), String> {
        Ok(())
    }

    fn new(node: NodeName, disk: String, (): ()) -> Self {
        Self { node, disk }
    }
}

impl Effect for FullDisk {
    fn target(&self) -> (&NodeName, Option<&str>) {
        (&self.node, Some(&self.disk))
    }

    fn describe(&self) -> String {
        "full".to_owned()
    }

    fn obstacle(&self, _: Backend) -> Option<String> {
        None
    }

    fn means(&self, is_on: bool) -> Means<'_> {
        Means::Agent(FaultRequest::Fill { disk: self.disk.clone(), full: is_on })
    }
}

impl Random for FullDisk {
    fn random(_: u64) {}
}
