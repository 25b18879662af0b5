//! How a node identifies its disks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a disk is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Default)]
#[serde(rename_all = "lowercase")]
pub enum DiskRole {
    /// An ext4 filesystem for the engine's state, which then survives reboots. With `persistent_root`, it also stores
    /// changes to the root filesystem.
    Data,
    /// The engine's btrfs storage pool.
    Storage,
    /// A disk for your own use. It is attached with its name as the serial number, and left unused unless the image has
    /// a rule for it.
    #[default]
    Other,
}

/// The serial number that identifies the data disk to a node.
pub const DATA_SERIAL: &str = "data";
