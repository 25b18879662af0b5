//! The stored definition of a machine, `request.json`.

use crate::{
    resolve::{disk::disk_serial, member::Member},
    source::BootSource,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf};
use stead_core::format::{Format, Stored};
use stead_spec::MachineFile;

/// The stored definition of a detached machine.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineRecord {
    /// Format version, currently 1.
    pub schema: u32,
    pub file: MachineFile,
    /// The directory that relative paths in `file` are resolved against.
    pub base: PathBuf,
    /// The image that the machine boots. It is pinned, because the writable layer is only valid on top of the image
    /// that the layer was created with.
    pub origin: BootSource,
    /// Whether the machine exists only to run one program through the agent. Such a machine keeps its writable layer in
    /// memory, and stops when the command that started it exits.
    #[serde(default)]
    pub attended: bool,
    /// The machine's cluster membership, if any. A member has no persistent writable layer, so only the data on its
    /// disks persists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<Box<Member>>,
    /// Explicit disk serials, by path. A disk's serial normally follows from its position in `file`, but hotplug can
    /// change that position.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub serials: BTreeMap<PathBuf, String>,
}

impl Stored for MachineRecord {
    const FORMAT: Format = Format::with_field("machine record");
}

impl MachineRecord {
    /// Creates the record of a persistent machine that is not a cluster member.
    pub fn new(file: MachineFile, base: PathBuf, origin: BootSource) -> Self {
        let (attended, member, serials) = (false, None, BTreeMap::new());
        Self { schema: 1, file, base, origin, attended, member, serials }
    }

    /// Returns the serial of the disk at position `index` in the machine file.
    pub(super) fn serial(&self, index: usize) -> String {
        let path = self.base.join(&self.file.disks[index].path);
        self.serials.get(&path).cloned().unwrap_or_else(|| disk_serial(index))
    }
}
