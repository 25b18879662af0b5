//! Limits a node to a percentage of one CPU.

use super::{Effect, Kind};
use crate::{
    Backend,
    faults::{CallError, Means, Setting, Share},
};
use serde::{Deserialize, Serialize};
use stead_core::NodeName;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cpu {
    pub node: NodeName,
    pub percent: f64,
}

impl Kind for Cpu {
    type Value = Share;
    const IS_OF_DISK: bool = false;
    const STORAGE_ERROR: Option<CallError> = None;
    const SLOWS_MACHINE: bool = true;

    fn check(share: Share) -> Result<(), String> {
        if share.0 < 1.0 { Err(format!("{}% is not between 1% and 100%", share.0)) } else { Ok(()) }
    }

    fn new(node: NodeName, _: String, share: Share) -> Self {
        Self { node, percent: share.0 }
    }
}

impl Effect for Cpu {
    fn target(&self) -> (&NodeName, Option<&str>) {
        (&self.node, None)
    }

    fn describe(&self) -> String {
        format!("limited to {} of a CPU", Share(self.percent))
    }

    fn obstacle(&self, _: Backend) -> Option<String> {
        None
    }

    fn means(&self, is_on: bool) -> Means<'_> {
        Means::Backend(Setting::CpuLimit(is_on.then_some(self.percent)))
    }
}
