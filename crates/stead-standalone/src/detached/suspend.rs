//! Suspends and resumes a machine, and refuses to resume with disks that have changed.

use super::{
    Detached,
    agent::{AgentAccess, free_port},
};
use crate::{
    error::{Result, StandaloneError},
    host::Host,
};
use serde::{Deserialize, Serialize};
use std::{os::unix::fs::MetadataExt, path::PathBuf, time::Duration};
use stead_core::format::Plain;
use stead_files::{Durability, Lock, state, state::StateError};
use stead_machine::{
    StandaloneMachine, backend,
    machine::{Link, Machine},
    supervise,
};
use stead_spec::node::AGENT_PORT;

impl Detached {
    pub(super) fn is_suspended(&self) -> bool {
        supervise::observe(&self.dir).is_none()
            && self.spec().ok().flatten().is_some_and(|spec| backend::is_suspended(&spec))
    }

    /// Saves the machine's state and stops it, unless it is already suspended. The next start resumes from that state.
    ///
    /// # Errors
    /// Fails if the machine is not running or its backend does not support suspending.
    pub async fn suspend(&self) -> Result<()> {
        if self.is_suspended() {
            return Ok(());
        }
        let spec = self.spec()?.filter(|_| supervise::observe(&self.dir).is_some());
        let spec = spec.ok_or_else(|| StandaloneError::NotRunning(self.name.clone()))?;
        // If this process dies, the supervisor completes or rolls back the suspend.
        let path = supervise::suspend_lock(&self.dir);
        let lock = Lock::take(&path, Duration::ZERO).map_err(StateError::io("lock", &path))?;
        let _lock = lock.ok_or_else(|| StandaloneError::Busy(self.name.clone()))?;
        self.refuse_newer()?;
        // Called once the VM is paused and its disks are flushed.
        let save_fingerprints = || {
            stead_files::write_json(
                &self.fingerprints_file(),
                &Plain(disk_fingerprints(&spec)),
                Durability::Durable,
            )
        };
        backend::suspend(&spec, &save_fingerprints)
            .await
            .map_err(|e| StandaloneError::backend(&self.name, "suspend", e))?;
        self.terminate(true)
    }

    /// Resumes a suspended machine. Its configuration stays the same, except for the host port that is forwarded to the
    /// agent.
    pub(super) fn resume(&self, host: &Host, mut spec: Machine) -> Result<()> {
        let Plain::<Vec<DiskFingerprint>>(before) =
            state::read_json(&self.fingerprints_file())?.unwrap_or_default();
        let now = disk_fingerprints(&spec);
        if let Some(changed) = before.iter().find(|disk| !now.contains(disk)) {
            return Err(StandaloneError::DiskChanged { name: self.name.clone(), path: changed.path.clone() });
        }
        let path = self.access_file();
        if let Some(mut access) = state::read_json::<AgentAccess>(&path)? {
            access.address.set_port(free_port()?);
            let ports = spec.nics.iter_mut().filter_map(|nic| match &mut nic.link {
                Link::Management(ports) => Some(ports),
                _ => None,
            });
            for port in ports.flatten().filter(|port| port.port == AGENT_PORT) {
                port.listen = access.address;
            }
            state::write_json(&path, &access)?;
        }
        let started = supervise::spawn(&host.exe, &StandaloneMachine(spec), false);
        started.map(drop).map_err(|e| self.failed("start", e))
    }

    /// Returns the file that holds the disk fingerprints taken at suspend time.
    fn fingerprints_file(&self) -> PathBuf {
        self.dir.join("disks.json")
    }
}

/// File metadata that changes whenever a disk image is written to or replaced.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DiskFingerprint {
    path: PathBuf,
    inode: (u64, u64),
    size: u64,
    modified_ns: i128,
}

/// Fingerprints the machine's disk images. Missing files are skipped. Block devices are skipped too, because their
/// metadata does not reflect writes.
fn disk_fingerprints(spec: &Machine) -> Vec<DiskFingerprint> {
    let images = spec
        .drives
        .iter()
        .filter(|drive| !drive.is_device && !drive.path.starts_with(spec.dir.join("spec.tar")));
    let fingerprint = |path: &PathBuf| {
        let metadata = path.metadata().ok()?;
        let modified_ns = i128::from(metadata.mtime()) * 1_000_000_000 + i128::from(metadata.mtime_nsec());
        Some(DiskFingerprint {
            path: path.clone(),
            inode: (metadata.dev(), metadata.ino()),
            size: metadata.len(),
            modified_ns,
        })
    };
    images.filter_map(|drive| fingerprint(&drive.path)).collect()
}
