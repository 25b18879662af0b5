//! Lifecycle and state files of machines that run in the background.
//!
//! ```text
//! <machines>/
//!   .lock            held while a machine is created, started or removed
//!   <name>/
//!     request.json   the machine record; written first, and resolved again at each start
//!     machine.json   the spec that the supervisor runs, next to the supervisor's other files
//!     access.json    the agent's address and a client certificate
//!     spec/node.json the node spec
//!     root.raw       the persistent writable layer of the image
//! ```

mod agent;
pub(crate) mod boot_steps;
pub(crate) mod devices;
mod fork;
mod lifecycle;
pub(crate) mod record;
pub(crate) mod run;
mod ssh;
pub(crate) mod status;
mod suspend;
pub(crate) mod usage;
mod wait;

use crate::{
    error::{Result, StandaloneError},
    host::Host,
};
use record::MachineRecord;
use std::{
    fs, io,
    panic::resume_unwind,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};
use stead_core::{Digest, NodeName};
use stead_files::{Lock, state, state::StateError};
use stead_machine::{Machine, MachineError, MachineState, StandaloneMachine, stored, supervise};

/// How long to wait for the lock. This is long enough for another command that holds the lock to start a supervisor.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Name prefix of machine directories that are being deleted.
const TRASH_PREFIX: &str = ".removed-";
/// Name prefix of machine directories that are being created.
const STAGING_PREFIX: &str = ".new-";
/// Lock held while a staging directory is populated.
const STAGING_LOCK: &str = "lock";
/// Lock held while a machine's root disk is copied.
const COPY_LOCK: &str = "copying.lock";
const RECORD_FILE: &str = "request.json";
/// The disk image that holds the persistent writable layer.
const ROOT_DISK_FILE: &str = "root.raw";

/// A handle to a machine that runs in the background.
#[derive(Debug, Clone)]
pub struct Detached {
    name: NodeName,
    dir: PathBuf,
}

impl Detached {
    /// Lists all machines, sorted by name. The list includes temporary machines that run a foreground program. It
    /// excludes machines that are only partly created or partly removed.
    pub fn list(host: &Host) -> Result<Vec<Self>> {
        Self::list_in(&host.machines())
    }

    fn list_in(machines: &Path) -> Result<Vec<Self>> {
        let entries = match fs::read_dir(machines) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(StateError::io("read", machines)(e).into()),
        };
        let names = entries.flatten().filter_map(|entry| NodeName::new(entry.file_name().to_str()?).ok());
        let mut all: Vec<Self> = names.map(|name| Self::at(machines, name)).filter(Self::exists).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Looks up a machine by name.
    pub fn find(host: &Host, name: &NodeName) -> Result<Self> {
        let found = Self::at(&host.machines(), name.clone());
        if found.exists() { Ok(found) } else { Err(StandaloneError::NotFound(name.clone())) }
    }

    /// Returns where a new machine of this name would store changes to its image by default.
    pub fn planned_root_disk(host: &Host, name: &NodeName) -> PathBuf {
        Self::at(&host.machines(), name.clone()).root_disk_file()
    }

    /// Applies `action` to the named machines in parallel, and reports all errors.
    pub fn for_each(
        host: &Host,
        names: &[NodeName],
        action: impl Fn(Self) -> Result<()> + Sync,
    ) -> Result<()> {
        let (found, missing): (Vec<_>, Vec<_>) =
            names.iter().map(|name| Self::find(host, name)).partition(Result::is_ok);
        StandaloneError::all(thread::scope(|scope| {
            let all: Vec<_> =
                found.into_iter().flatten().map(|machine| scope.spawn(|| action(machine))).collect();
            let ended = all.into_iter().map(|one| one.join().unwrap_or_else(|panic| resume_unwind(panic)));
            ended.filter_map(Result::err).chain(missing.into_iter().filter_map(Result::err)).collect()
        }))
    }

    pub fn name(&self) -> &NodeName {
        &self.name
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the spec of the current or most recent run, or `None` before the first start.
    pub fn spec(&self) -> Result<Option<Machine>> {
        Ok(state::read_json(&stored::path(&self.dir))?.map(|StandaloneMachine(machine)| machine))
    }

    /// Returns the blobs in the image store that the machine depends on, including its image manifest.
    pub fn files(&self) -> Result<Vec<Digest>> {
        let vm = self.spec()?;
        let paths = vm.iter().flat_map(|vm| {
            let drives = vm.drives.iter().map(|drive| &drive.path);
            drives.chain(&vm.kernel).chain(&vm.initrd).chain(&vm.stead_node)
        });
        Ok(paths.filter_map(|path| Digest::from_blob_path(path)).chain(self.record()?.origin.image).collect())
    }

    /// Returns whether the machine is a cluster member, like the VM of a pod.
    pub fn is_member(&self) -> Result<bool> {
        Ok(self.record()?.member.is_some())
    }

    fn at(machines: &Path, name: NodeName) -> Self {
        Self { dir: machines.join(name.as_str()), name }
    }

    fn exists(&self) -> bool {
        self.record_file().exists()
    }

    fn record_file(&self) -> PathBuf {
        self.dir.join(RECORD_FILE)
    }

    /// Returns the default path of the root disk.
    fn root_disk_file(&self) -> PathBuf {
        self.dir.join(ROOT_DISK_FILE)
    }

    fn record(&self) -> Result<MachineRecord> {
        state::read_json(&self.record_file())?.ok_or_else(|| StandaloneError::NotFound(self.name.clone()))
    }

    /// Takes the lock on the machines directory, and cleans up after killed commands.
    fn lock(&self) -> Result<Lock> {
        let machines = self.dir.parent().unwrap_or(&self.dir);
        state::private_dir(machines)?;
        let path = machines.join(".lock");
        let lock = Lock::take(&path, LOCK_TIMEOUT).map_err(StateError::io("lock", &path))?;
        let lock = lock.ok_or_else(|| StandaloneError::Busy(self.name.clone()))?;
        self.refuse_newer()?;
        for entry in fs::read_dir(machines).into_iter().flatten().flatten() {
            let (name, path) = (entry.file_name(), entry.path());
            let name = name.to_string_lossy();
            let is_being_filled = || matches!(Lock::take(&path.join(STAGING_LOCK), Duration::ZERO), Ok(None));
            if name.starts_with(TRASH_PREFIX) || (name.starts_with(STAGING_PREFIX) && !is_being_filled()) {
                // Best effort: a leftover directory does not block anything.
                let _ = state::remove_tree(&path);
            }
        }
        for orphan in Self::list_in(machines)?.iter().filter(|machine| machine.is_orphaned()) {
            orphan.delete()?;
        }
        Ok(lock)
    }

    /// Locks the root disk for copying. While the lock is held, the machine cannot be started and its disk cannot be
    /// copied by another command.
    fn lock_root_disk(&self) -> Result<Lock> {
        let path = self.dir.join(COPY_LOCK);
        let held = Lock::wait(&path).map_err(StateError::io("lock", &path))?;
        // Wait for any start that is in progress.
        let _lock = self.lock()?;
        Ok(held)
    }

    /// Fails if a newer version of Stead created or started the machine.
    fn refuse_newer(&self) -> Result<()> {
        state::refuse_newer::<MachineRecord>(&self.record_file())?;
        state::refuse_newer::<StandaloneMachine>(&stored::path(&self.dir))?;
        Ok(state::refuse_newer::<MachineState>(&self.dir.join("state.json"))?)
    }

    /// Returns whether this is a temporary machine left behind by a killed command.
    fn is_orphaned(&self) -> bool {
        self.record().is_ok_and(|record| record.attended)
            && self.dir.join("state.json").exists()
            && supervise::observe(&self.dir).is_none()
    }

    /// Deletes the machine's directory. The directory is renamed first, so that the machine disappears atomically. The
    /// caller must hold the lock.
    fn delete(&self) -> Result<()> {
        if let Some(spec) = self.spec().ok().flatten() {
            // Unmount first, so that the contents of mounted file systems are not deleted.
            supervise::cleanup(&[spec]).map_err(|e| self.failed("clean up", MachineError::Teardown(e)))?;
        }
        state::check_unmounted(&self.dir)?;
        let trash = self.dir.with_file_name(format!("{TRASH_PREFIX}{}", self.name));
        match fs::rename(&self.dir, &trash) {
            // Another command has already removed the machine.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed.map_err(StateError::io("remove", &self.dir))?,
        }
        Ok(state::remove_tree(&trash)?)
    }

    fn failed(&self, action: &'static str, source: MachineError) -> StandaloneError {
        StandaloneError::Machine { action, name: self.name.clone(), source: Box::new(source) }
    }
}
