//! Makes the reads and writes of a disk fail.

use super::{Effect, Kind};
use crate::{
    Backend,
    faults::{CallError, Means, Setting},
};
use serde::{Deserialize, Serialize};
use stead_core::NodeName;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailingDisk {
    pub node: NodeName,
    /// The serial number.
    pub disk: String,
}

impl Kind for FailingDisk {
    type Value = ();
    const IS_OF_DISK: bool = true;
    const STORAGE_ERROR: Option<CallError> = Some(CallError::Eio);
    const SLOWS_MACHINE: bool = false;

    fn check((): ()) -> Result<(), String> {
        Ok(())
    }

    fn new(node: NodeName, disk: String, (): ()) -> Self {
        Self { node, disk }
    }
}

impl Effect for FailingDisk {
    fn target(&self) -> (&NodeName, Option<&str>) {
        (&self.node, Some(&self.disk))
    }

    fn describe(&self) -> String {
        "I/O errors".to_owned()
    }

    fn obstacle(&self, backend: Backend) -> Option<String> {
        (!backend.supports_disk_errors())
            .then(|| format!("the {backend} backend cannot make a disk fail; use `backend: qemu`"))
    }

    fn means(&self, is_on: bool) -> Means<'_> {
        Means::Backend(Setting::DiskFails(&self.disk, is_on))
    }
}
