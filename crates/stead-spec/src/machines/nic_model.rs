//! The network cards that a VM can have.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The model of a VM's network interfaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum NicModel {
    /// The paravirtual card, which is the fastest.
    #[default]
    Virtio,
    /// Intel 82540EM.
    E1000,
    /// Intel 82574L.
    E1000e,
    /// Intel 82576. Requires QEMU 8 or later.
    Igb,
}

impl NicModel {
    pub fn is_virtio(&self) -> bool {
        *self == Self::Virtio
    }
}
