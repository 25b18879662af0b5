//! The temporary state directory of a foreground machine.

use crate::error::Result;
use std::path::Path;
use stead_core::NodeName;
use stead_files::state::StateError;
use stead_spec::MachineFile;

/// The state directory of a foreground machine. It is deleted on drop.
#[derive(Debug)]
pub struct TempMachineDir(tempfile::TempDir);

impl TempMachineDir {
    /// Creates a private directory under `temporary`.
    pub fn new(temporary: &Path) -> Result<Self> {
        let created = tempfile::Builder::new().prefix("stead-").tempdir_in(temporary);
        Ok(Self(created.map_err(StateError::io("create a directory in", temporary))?))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns the machine's name. A machine without one is named after its root disk, so that it has the same name on
    /// each run, or else after this directory.
    pub fn machine_name(&self, file: &MachineFile) -> Result<NodeName> {
        let after_disk = || NodeName::new(file.keep.as_ref()?.file_stem()?.to_str()?.to_lowercase()).ok();
        if let Some(name) = file.name.clone().or_else(after_disk) {
            return Ok(name);
        }
        let unique = self.path().to_string_lossy().rsplit('-').next().unwrap_or_default().to_lowercase();
        Ok(NodeName::new(format!("machine-{unique}"))?)
    }
}
