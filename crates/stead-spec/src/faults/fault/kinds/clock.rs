//! Shifts a VM's clock.

use super::{Effect, Kind, Random};
use crate::{
    Backend,
    faults::{CallError, FaultRequest, Means, Offset},
};
use serde::{Deserialize, Serialize};
use stead_core::NodeName;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Clock {
    pub node: NodeName,
    pub offset_us: i64,
}

impl Kind for Clock {
    type Value = Offset;
    const IS_OF_DISK: bool = false;
    const STORAGE_ERROR: Option<CallError> = None;
    const SLOWS_MACHINE: bool = false;

    fn check(offset: Offset) -> Result<(), String> {
        if offset.0 == 0 { Err("the shift must not be 0".to_owned()) } else { Ok(()) }
    }

    fn new(node: NodeName, _: String, offset: Offset) -> Self {
        Self { node, offset_us: offset.0 }
    }
}

impl Effect for Clock {
    fn target(&self) -> (&NodeName, Option<&str>) {
        (&self.node, None)
    }

    fn describe(&self) -> String {
        format!("clock {}", Offset(self.offset_us))
    }

    fn obstacle(&self, backend: Backend) -> Option<String> {
        (!backend.has_kernel())
            .then(|| format!("{} shares the clock of its host's kernel; use `backend: qemu`", self.node))
    }

    fn means(&self, is_on: bool) -> Means<'_> {
        Means::Agent(FaultRequest::Clock { offset_us: if is_on { self.offset_us } else { 0 } })
    }
}

impl Random for Clock {
    /// From 1 to 120 s, forwards or backwards.
    fn random(number: u64) -> Offset {
        let seconds = (1 + number / 2 % 120) as i64;
        let sign = if number.is_multiple_of(2) { 1 } else { -1 };
        Offset(sign * seconds * 1_000_000)
    }
}
