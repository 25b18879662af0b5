//! Saves the memory and the devices of a machine that keeps running.
//!
//! The saved files are never written again. A machine with the same devices resumes from links to them in its directory,
//! as it does after a suspend. Copying the disks is left to the caller.

use super::{driver, driver::MemoryControl};
use crate::{Machine, MachineError, markers::suspend_lock};
use std::path::Path;
use stead_os::PathContext;
use stead_spec::Backend;
use stead_supervisor::files::Lock;

pub fn is_supported(backend: Backend) -> bool {
    driver(backend).memory().is_some()
}

/// Returns where a machine expects the saved file with this name, relative to its directory.
pub fn link_path(name: &Path) -> &Path {
    let files = super::ALL.iter().flat_map(|backend| super::suspended_files(*backend));
    files.map(Path::new).find(|path| path.ends_with(name)).unwrap_or(name)
}

/// The right to pause a machine. Its supervisor resumes the machine once this is dropped, or the process has died.
pub struct Saving {
    machine: Machine,
    control: &'static dyn MemoryControl,
    _lock: Lock,
}

impl Saving {
    pub fn begin(machine: Machine) -> Result<Self, MachineError> {
        let unsupported = MachineError::Unsupported { backend: machine.backend, operation: "save memory" };
        let control = driver(machine.backend).memory().ok_or(unsupported)?;
        let path = suspend_lock(&machine.dir);
        Ok(Self { _lock: Lock::wait(&path).at("lock", &path)?, machine, control })
    }

    pub async fn pause(&self) -> Result<(), MachineError> {
        self.control.pause(&self.machine).await
    }

    /// Writes the state of the paused machine to a directory on the same filesystem, and flushes its disks.
    pub async fn save(&self, to: &Path) -> Result<(), MachineError> {
        self.control.save(&self.machine, to).await
    }

    pub async fn resume(&self) -> Result<(), MachineError> {
        self.control.resume(&self.machine).await
    }

    /// Completes the saved files, which blocks. Returns the reason if machines will not be able to share the memory.
    pub fn finish(self, saved: &Path) -> Result<Option<String>, MachineError> {
        Ok(self.control.finish(saved).at("write the memory to", saved)?)
    }
}
