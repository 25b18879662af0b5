//! The temporary state directory of a foreground machine.

use crate::error::Result;
use std::path::Path;
use stead_files::state::StateError;
use stead_model::NodeName;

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

    /// Derives a unique machine name from the directory name.
    pub fn name(&self) -> Result<NodeName> {
        let unique = self.path().to_string_lossy().rsplit('-').next().unwrap_or_default().to_lowercase();
        Ok(NodeName::new(format!("machine-{unique}"))?)
    }
}
