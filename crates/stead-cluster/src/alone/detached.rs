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

use super::{
    AgentEndpoint, Console, MachineParams, ResolvedMachine, container, container::BootSource, member::Member,
};
use crate::{ClusterError, Events, Host, apply::wait::WaitTarget, plan::health, state::files};
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};
use stead_agent::{
    Client, DirectDialer, Identity,
    pki::{ClusterCa, PkiError},
};
use stead_files::{Durability, Lock};
use stead_machine::{
    MachineError, MachinePhase, MachineState, backend, console,
    host::HostFacts,
    supervise,
    vm::{Link, VmSpec},
};
use stead_model::{
    Bytes, ClusterName, Digest, MachineFile, NodeName,
    cluster::Backend,
    format::{Format, Plain, Stored},
    machine::PublishWord,
    node::{AGENT_PORT, AgentSpec},
};

/// Long enough for another command that holds the lock to start a supervisor.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between attempts to reach the agent of a booting machine.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A machine that has booted this many times without its agent answering is in a reboot loop.
const MAX_BOOTS: u32 = 4;
/// Number of console lines included in a boot error.
const CONSOLE_LINES: usize = 15;
/// Time allowed for the supervisor's cleanup, on top of the machine's grace period.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(5);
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
pub(super) const ROOT_DISK_FILE: &str = "root.raw";

/// A handle to a machine that runs in the background.
#[derive(Debug, Clone)]
pub struct Detached {
    name: NodeName,
    dir: PathBuf,
}

/// The stored definition of a detached machine.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineRecord {
    /// Format version, currently 1.
    pub schema: u32,
    pub file: MachineFile,
    /// The directory that relative paths in `file` are resolved against.
    pub base: PathBuf,
    /// Pins the image, because the writable layer is only valid on top of the image it was created with.
    pub origin: BootSource,
    /// The machine exists only to run one program through the agent, and stops when the command that started it exits.
    /// Its writable layer is in memory.
    #[serde(default)]
    pub attended: bool,
    /// Cluster membership. A member persists data only on its disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<Box<Member>>,
    /// Serials of disks whose position in `file` no longer determines their serial, because of hotplug.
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
        self.serials.get(&path).cloned().unwrap_or_else(|| super::disk_serial(index))
    }
}

/// The address of a machine's agent and the client certificate for it.
#[derive(Serialize, Deserialize)]
struct AgentAccess {
    address: SocketAddr,
    identity: Identity,
}

impl Stored for AgentAccess {
    const FORMAT: Format = Format::new("agent access file");
}

/// File metadata that changes whenever a disk image is written to or replaced.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DiskFingerprint {
    path: PathBuf,
    inode: (u64, u64),
    size: u64,
    modified_ns: i128,
}

/// Fingerprints the machine's disk images. Skips missing files, and block devices, whose metadata does not reflect
/// writes.
fn disk_fingerprints(spec: &VmSpec) -> Vec<DiskFingerprint> {
    let images = spec
        .vm
        .drives
        .iter()
        .filter(|drive| !drive.is_device && !drive.path.starts_with(spec.vm.dir.join("spec.tar")));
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

/// The lifecycle phase of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Booting or rebooting.
    Starting,
    Running,
    /// A stop was requested and has not finished.
    Stopping,
    /// Shut down normally.
    Stopped,
    /// Its state is saved, and the next start resumes from it.
    Suspended,
    /// Crashed or failed to start.
    Failed,
    /// Disappeared without recording an exit, because the host went down or the supervisor was killed.
    Lost,
}

/// The status of a machine, as shown by `stead machine ls`.
#[derive(Debug, Clone, Serialize)]
pub struct Summary {
    pub name: NodeName,
    pub phase: Phase,
    /// The reason for an unexpected stop or pause.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub reason: Option<String>,
    /// The image name, container path or kernel path.
    pub boots: String,
    /// `None` before the first start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<Backend>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Bytes>,
    /// Host ports forwarded to the machine.
    pub publish: Vec<PublishWord>,
    /// PID of the hypervisor, or of the machine's init in a namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<i32>,
    /// PID of the supervisor. Send signals to this process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub supervisor: Option<i32>,
}

impl Detached {
    /// Lists all machines, sorted by name. Includes temporary machines that run a foreground program, but not partially
    /// created or removed ones.
    pub fn list(host: &Host) -> Result<Vec<Self>, ClusterError> {
        Self::list_in(&host.machines())
    }

    fn list_in(machines: &Path) -> Result<Vec<Self>, ClusterError> {
        let entries = match fs::read_dir(machines) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(ClusterError::file("read", machines)(e)),
        };
        let names = entries.flatten().filter_map(|entry| NodeName::new(entry.file_name().to_str()?).ok());
        let mut all: Vec<Self> = names.map(|name| Self::at(machines, name)).filter(Self::exists).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Looks up a machine by name.
    pub fn find(host: &Host, name: &NodeName) -> Result<Self, ClusterError> {
        let found = Self::at(&host.machines(), name.clone());
        if found.exists() { Ok(found) } else { Err(ClusterError::NoMachine(name.clone())) }
    }

    /// Creates a machine without starting it.
    ///
    /// # Errors
    /// Fails without leaving anything behind if the name is taken or the configuration is invalid.
    pub fn create(
        host: &Host,
        facts: &HostFacts,
        name: &NodeName,
        request: &MachineRecord,
    ) -> Result<Self, ClusterError> {
        Self::create_with(host, facts, name, request, |_| Ok(()))
    }

    /// Like [`Self::create`], but calls `fill` to populate the directory. The machine appears atomically once `fill`
    /// succeeds.
    pub(super) fn create_with(
        host: &Host,
        facts: &HostFacts,
        name: &NodeName,
        request: &MachineRecord,
        fill: impl FnOnce(&Path) -> Result<(), ClusterError>,
    ) -> Result<Self, ClusterError> {
        let new = Self::at(&host.machines(), name.clone());
        let lock = new.lock()?;
        new.check_name_available()?;
        if let Some(image) = request.origin.image.as_ref().filter(|_| request.file.container.is_none()) {
            host.import_to_user_store(image)?;
        }
        let machine = new.resolve(host, facts, request, None)?;
        if request.attended && !backend::has_management_nic(machine.spec.backend) {
            let reason = format!(
                "backend {} cannot run a command: it does not support connections to the agent",
                machine.spec.backend
            );
            return Err(ClusterError::Refused(reason));
        }
        if new.dir.exists() {
            // The machine's state files were deleted by hand, but it may still be running.
            if new.root_disk_file().exists() {
                return Err(ClusterError::Refused(format!(
                    "{} contains the root disk of an earlier machine {name} but no `request.json`; move \
                     the directory away first",
                    new.dir.display()
                )));
            }
            supervise::kill(&new.dir).map_err(|e| new.failed("stop", e))?;
            new.delete()?;
        }
        let made = new.dir.with_file_name(format!("{STAGING_PREFIX}{name}"));
        files::private_dir(&made)?;
        let filling = Lock::take(&made.join(STAGING_LOCK), Duration::ZERO)
            .map_err(ClusterError::file("lock", &made))
            .inspect_err(|_| drop(fs::remove_dir_all(&made)))?;
        let filling = filling.ok_or_else(|| {
            ClusterError::Refused(format!("another command is creating machine {name}; choose another name"))
        })?;
        drop(lock);
        let filled = fill(&made).and_then(|()| {
            files::write_json(&made.join(RECORD_FILE), request)?;
            let _lock = new.lock()?;
            new.check_name_available()?;
            fs::rename(&made, &new.dir).map_err(ClusterError::file("make", &new.dir))
        });
        if let Err(e) = filled {
            let _ = fs::remove_dir_all(&made);
            return Err(e);
        }
        let _ = fs::remove_file(new.dir.join(STAGING_LOCK));
        drop(filling);
        Ok(new)
    }

    fn check_name_available(&self) -> Result<(), ClusterError> {
        match self.exists() {
            true => Err(ClusterError::Refused(format!(
                "machine {0} already exists; start it with `stead machine start {0}`, or choose another name",
                self.name
            ))),
            false => Ok(()),
        }
    }

    /// Starts the machine if it is not running. Returns once the supervisor is up; use [`Detached::wait`] to wait for
    /// the boot.
    pub fn start(&self, host: &Host, facts: &HostFacts) -> Result<(), ClusterError> {
        // Do this before taking the lock, because a clean shutdown can be slow.
        supervise::finish_stop(&self.dir).map_err(|e| self.failed("stop", e))?;
        let _lock = self.lock()?;
        let request = self.record()?;
        if supervise::observe(&self.dir).is_some() {
            return Ok(());
        }
        let copying = self.dir.join(COPY_LOCK);
        if Lock::is_held(&copying).unwrap_or(false) {
            return Err(ClusterError::Refused(format!(
                "the root disk of machine {} is being copied; start it after `stead machine fork` has finished",
                self.name
            )));
        }
        if let Some(image) = &request.origin.image
            && let manifest = container::store_containing(host, image)?.blob(image)
            && !manifest.exists()
        {
            return Err(ClusterError::Refused(format!(
                "the image of machine {} is no longer in the store ({}), and its root disk only works with \
                 that image; rebuild the image from the same inputs, or remove the machine",
                self.name,
                manifest.display()
            )));
        }
        // A corrupt spec is ignored here and regenerated below.
        if let Some(suspended) = self.spec().ok().flatten().filter(backend::is_suspended) {
            return self.resume(host, suspended);
        }
        let (endpoint, identity) = match &request.member {
            Some(member) => member_agent_endpoint(member)?,
            None => new_agent_endpoint(&self.name)?,
        };
        let machine = self.resolve(host, facts, &request, Some(&endpoint))?;
        if let Some(root_disk) =
            machine.root_disk().filter(|root_disk| self.has_console_output() && !root_disk.exists())
        {
            return Err(ClusterError::Refused(format!(
                "{} is missing; it is the root disk of machine {}",
                root_disk.display(),
                self.name
            )));
        }
        machine.check_host(facts)?;
        machine.write()?;
        let access = self.access_file();
        match machine.has_agent() {
            true => {
                let address = (Ipv4Addr::LOCALHOST, endpoint.port).into();
                files::write_json(&access, &AgentAccess { address, identity }).map(drop)?;
            }
            false => drop(fs::remove_file(&access)),
        }
        supervise::spawn_standalone(&host.exe, &machine.spec, request.attended)
            .map(drop)
            .map_err(|e| self.failed("start", e))
    }

    /// Resumes a suspended machine. Only the host port that is forwarded to the agent changes.
    fn resume(&self, host: &Host, mut spec: VmSpec) -> Result<(), ClusterError> {
        let Plain::<Vec<DiskFingerprint>>(before) =
            files::read_json(&self.fingerprints_file())?.unwrap_or_default();
        let now = disk_fingerprints(&spec);
        if let Some(changed) = before.iter().find(|disk| !now.contains(disk)) {
            return Err(ClusterError::Refused(format!(
                "disk {} was changed or removed after machine {1} was suspended, and resuming would \
                 corrupt it; discard the suspended state with `stead machine stop --kill {1}`",
                changed.path.display(),
                self.name
            )));
        }
        let path = self.access_file();
        if let Some(mut access) = files::read_json::<AgentAccess>(&path)? {
            access.address.set_port(free_port()?);
            let ports = spec.vm.nics.iter_mut().filter_map(|nic| match &mut nic.link {
                Link::Management(ports) => Some(ports),
                _ => None,
            });
            for port in ports.flatten().filter(|port| port.port == AGENT_PORT) {
                port.listen = access.address;
            }
            files::write_json(&path, &access)?;
        }
        let started = supervise::spawn_standalone(&host.exe, &spec, false);
        started.map(drop).map_err(|e| self.failed("start", e))
    }

    fn access_file(&self) -> PathBuf {
        self.dir.join("access.json")
    }

    /// Waits until all of the node's services are running. Returns immediately if the machine has no agent.
    ///
    /// # Errors
    /// Fails if the machine stops or does not become ready in time.
    pub async fn wait(&self, events: &Events) -> Result<(), ClusterError> {
        let Some(agent) = self.agent_client()? else { return Ok(()) };
        let spec = self.spec()?.ok_or_else(|| ClusterError::MachineStopped(self.name.clone()))?;
        let timeout = backend::startup_timeouts(spec.backend, spec.vm.accelerator).running;
        let waited = WaitTarget { cluster: None, name: &self.name, dir: &self.dir };
        tokio::select! {
            () = wait_for_agent(&agent) => {}
            () = self.exited() => {}
            () = tokio::time::sleep(timeout) => {}
            () = self.keeps_rebooting() => {
                let reason = "it keeps rebooting without becoming ready".to_owned();
                let tail = files::tail(&console::path(&self.dir), CONSOLE_LINES);
                return Err(ClusterError::Node { cluster: None, node: self.name.clone(), reason, tail });
            }
        }
        let what = "its services to run";
        let status =
            match waited.until(&agent, events, Instant::now() + timeout, what, health::is_settled).await {
                // A short main program may already have finished.
                Err(ClusterError::Node { .. }) if self.has_stopped() => return Ok(()),
                // The supervisor's error is more specific.
                Err(ClusterError::Node { .. }) if let Some(reason) = self.failure() => {
                    let (node, tail) = (self.name.clone(), String::new());
                    return Err(ClusterError::Node { cluster: None, node, reason, tail });
                }
                status => status?,
            };
        events.node(&self.name, "running", health::uptime(&status));
        Ok(())
    }

    /// Returns whether the machine has ever written to its console, which shows that it has run.
    pub fn has_console_output(&self) -> bool {
        console::path(&self.dir).metadata().is_ok_and(|metadata| metadata.len() > 0)
    }

    /// Returns whether the console log shows a kernel panic.
    pub fn has_panicked(&self) -> bool {
        console::has_panicked(&self.dir)
    }

    /// Returns whether the machine has shut down normally.
    fn has_stopped(&self) -> bool {
        supervise::observe(&self.dir).is_none()
            && supervise::last_state(&self.dir).is_some_and(|state| state.phase == MachinePhase::Stopped)
    }

    /// Returns the error that the supervisor recorded, if the machine has failed.
    fn failure(&self) -> Option<String> {
        let ended = supervise::last_state(&self.dir).filter(|_| supervise::observe(&self.dir).is_none());
        ended.filter(|state| state.phase == MachinePhase::Failed).and_then(|state| state.error)
    }

    /// Completes when the machine is in a reboot loop, typically because its kernel panics.
    async fn keeps_rebooting(&self) {
        while supervise::observe(&self.dir).is_none_or(|state| state.boots < MAX_BOOTS) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Completes when the machine is no longer running.
    async fn exited(&self) {
        while supervise::observe(&self.dir).is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the machine if it is running: immediately if `kill` is set, otherwise gracefully. Returns the error that
    /// the supervisor recorded during the stop, if any.
    ///
    /// For a suspended machine, `kill` discards the saved state.
    ///
    /// # Errors
    /// Fails if the machine survives being killed, or if it is suspended and `kill` is not set.
    pub fn stop(&self, kill: bool) -> Result<Option<String>, ClusterError> {
        if supervise::observe(&self.dir).is_none()
            && self.spec().ok().flatten().is_some_and(|spec| backend::is_suspended(&spec))
        {
            if !kill {
                return Err(ClusterError::Refused(format!(
                    "machine {0} is suspended; resume it with `stead machine start {0}`, or discard the \
                     suspended state with `stead machine stop --kill {0}`",
                    self.name
                )));
            }
            let _lock = self.lock()?;
            return supervise::discard_suspended_state(&self.dir)
                .map(|()| None)
                .map_err(|e| self.failed("stop", e));
        }
        let ran = supervise::observe(&self.dir).is_some();
        self.terminate(kill)?;
        Ok(supervise::last_state(&self.dir).and_then(|state| state.error).filter(|_| ran))
    }

    /// Fails if a newer version of Stead created or started the machine.
    fn refuse_newer(&self) -> Result<(), ClusterError> {
        crate::state::formats::refuse_newer::<MachineRecord>(&self.record_file())?;
        crate::state::formats::refuse_newer::<VmSpec>(&self.dir.join("machine.json"))?;
        crate::state::formats::refuse_newer::<MachineState>(&self.dir.join("state.json"))
    }

    fn terminate(&self, kill: bool) -> Result<(), ClusterError> {
        self.refuse_newer()?;
        let ended = if kill {
            supervise::kill(&self.dir)
        } else {
            let grace = self.spec().ok().flatten().map_or(0, |spec| spec.vm.stop_timeout_s);
            supervise::stop(&self.dir, Duration::from_secs(u64::from(grace)) + TEARDOWN_TIMEOUT)
        };
        ended.map_err(|e| self.failed("stop", e))
    }

    /// Saves the machine's state and stops it. The next start resumes from that state.
    ///
    /// # Errors
    /// Fails if the machine is not running or its backend does not support suspending.
    pub async fn suspend(&self) -> Result<(), ClusterError> {
        let spec = self.spec()?.filter(|_| supervise::observe(&self.dir).is_some());
        let spec = spec.ok_or_else(|| ClusterError::MachineStopped(self.name.clone()))?;
        // If this process dies, the supervisor completes or rolls back the suspend.
        let path = supervise::suspend_lock(&self.dir);
        let lock = Lock::take(&path, Duration::ZERO).map_err(ClusterError::file("lock", &path))?;
        let _lock = lock.ok_or_else(|| ClusterError::MachineBusy(self.name.clone()))?;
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
            .map_err(|e| super::backend_error(&self.name, "suspend", e))?;
        self.terminate(true)
    }

    /// Returns the file that holds the disk fingerprints taken at suspend time.
    fn fingerprints_file(&self) -> PathBuf {
        self.dir.join("disks.json")
    }

    /// Removes the machine and its writable layer, but not the user's disks.
    ///
    /// # Errors
    /// Fails if the machine is running, unless `force` is set, which kills it first.
    pub fn remove(self, force: bool) -> Result<(), ClusterError> {
        if force {
            self.terminate(true)?;
        }
        let lock = self.lock()?;
        if supervise::observe(&self.dir).is_some() {
            return Err(ClusterError::Refused(format!(
                "machine {0} is running; stop it with `stead machine stop {0}`, or pass --force to kill it",
                self.name
            )));
        }
        self.delete()?;
        drop(lock);
        Ok(())
    }

    /// Renames the machine's directory, so that the machine disappears atomically, and then deletes it. The caller must
    /// hold the lock.
    fn delete(&self) -> Result<(), ClusterError> {
        if let Some(spec) = self.spec().ok().flatten() {
            // Unmount first, so that the contents of mounted file systems are not deleted.
            supervise::cleanup_standalone(&spec)
                .map_err(|e| self.failed("clean up", MachineError::Teardown(e)))?;
        }
        files::check_unmounted(&self.dir)?;
        let trash = self.dir.with_file_name(format!("{TRASH_PREFIX}{}", self.name));
        match fs::rename(&self.dir, &trash) {
            // Another command removed it first.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed.map_err(ClusterError::file("remove", &self.dir))?,
        }
        files::remove_tree(&trash)
    }

    /// Locks the root disk for copying, which blocks starts and other copies.
    pub(super) fn lock_root_disk(&self) -> Result<Lock, ClusterError> {
        let path = self.dir.join(COPY_LOCK);
        let held = Lock::wait(&path).map_err(ClusterError::file("lock", &path))?;
        // Wait for any start that is in progress.
        let _lock = self.lock()?;
        Ok(held)
    }

    /// Returns whether the machine is a cluster member, like the VM of a pod.
    pub fn is_member(&self) -> Result<bool, ClusterError> {
        Ok(self.record()?.member.is_some())
    }

    /// Returns whether this is a temporary machine left behind by a killed command.
    fn is_orphaned(&self) -> bool {
        self.record().is_ok_and(|request| request.attended)
            && self.dir.join("state.json").exists()
            && supervise::observe(&self.dir).is_none()
    }

    /// Returns a client for the machine's agent.
    ///
    /// # Errors
    /// Fails if the machine is not running or has no agent.
    pub fn agent(&self) -> Result<Client, ClusterError> {
        if supervise::observe(&self.dir).is_none() {
            return Err(ClusterError::MachineStopped(self.name.clone()));
        }
        self.agent_client()?.ok_or_else(|| {
            let name = &self.name;
            ClusterError::Refused(format!(
                "machine {name} has no agent, which requires an image and the qemu backend; use `stead \
                 machine console {name}` instead"
            ))
        })
    }

    pub fn summary(&self) -> Result<Summary, ClusterError> {
        let (request, spec) = (self.record()?, self.spec()?);
        let state = supervise::observe(&self.dir);
        let last = state.clone().or_else(|| supervise::last_state(&self.dir));
        let (phase, reason) = match phase(state.is_some(), last.as_ref(), supervise::host_boot().as_deref()) {
            // A machine that failed to resume is still suspended. Keep the error as the reason.
            (Phase::Stopped | Phase::Failed | Phase::Lost, reason)
                if spec.as_ref().is_some_and(backend::is_suspended) =>
            {
                (Phase::Suspended, reason)
            }
            (Phase::Running, _) if supervise::disk_full_marker(&self.dir).exists() => {
                let reason = "paused until disk space is freed on the host";
                (Phase::Running, Some(reason.to_owned()))
            }
            other => other,
        };
        let file = request.file;
        Ok(Summary {
            name: self.name.clone(),
            phase,
            reason,
            boots: match (&file.image, &file.container, &file.kernel) {
                (Some(image), ..) => image.to_string(),
                (_, Some(container), _) => container.path.clone(),
                (.., kernel) => kernel.as_ref().map_or(String::new(), |path| path.display().to_string()),
            },
            backend: spec.as_ref().map(|spec| spec.backend),
            cpus: spec.as_ref().map(|spec| spec.vm.cpus),
            memory: spec.as_ref().map(|spec| spec.vm.memory),
            publish: file.publish,
            pid: state.as_ref().and_then(|state| state.machine_pid),
            supervisor: state.map(|state| state.supervisor_pid),
        })
    }

    /// Returns the spec of the current or most recent run, or `None` before the first start.
    pub fn spec(&self) -> Result<Option<VmSpec>, ClusterError> {
        files::read_json(&self.dir.join("machine.json"))
    }

    /// Returns the blobs in the image store that the machine depends on, including its image manifest.
    pub fn files(&self) -> Result<Vec<Digest>, ClusterError> {
        let vm = self.spec()?.map(|spec| spec.vm);
        let paths = vm.iter().flat_map(|vm| {
            let drives = vm.drives.iter().map(|drive| &drive.path);
            drives.chain(&vm.kernel).chain(&vm.initrd).chain(&vm.stead_node)
        });
        Ok(paths.filter_map(|path| Digest::from_blob_path(path)).chain(self.record()?.origin.image).collect())
    }

    pub fn name(&self) -> &NodeName {
        &self.name
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn at(machines: &Path, name: NodeName) -> Self {
        Self { dir: machines.join(name.as_str()), name }
    }

    fn exists(&self) -> bool {
        self.record_file().exists()
    }

    pub(super) fn record_file(&self) -> PathBuf {
        self.dir.join(RECORD_FILE)
    }

    /// Returns the default path of the root disk.
    fn root_disk_file(&self) -> PathBuf {
        self.dir.join(ROOT_DISK_FILE)
    }

    pub(super) fn record(&self) -> Result<MachineRecord, ClusterError> {
        files::read_json(&self.record_file())?.ok_or_else(|| ClusterError::NoMachine(self.name.clone()))
    }

    /// Takes the lock on the machines directory, and cleans up after killed commands.
    pub(super) fn lock(&self) -> Result<Lock, ClusterError> {
        let machines = self.dir.parent().unwrap_or(&self.dir);
        files::private_dir(machines)?;
        let path = machines.join(".lock");
        let lock = Lock::take(&path, LOCK_TIMEOUT).map_err(ClusterError::file("lock", &path))?;
        let lock = lock.ok_or_else(|| ClusterError::MachineBusy(self.name.clone()))?;
        self.refuse_newer()?;
        for entry in fs::read_dir(machines).into_iter().flatten().flatten() {
            let (name, path) = (entry.file_name(), entry.path());
            let name = name.to_string_lossy();
            let is_being_filled = || matches!(Lock::take(&path.join(STAGING_LOCK), Duration::ZERO), Ok(None));
            if name.starts_with(TRASH_PREFIX) || (name.starts_with(STAGING_PREFIX) && !is_being_filled()) {
                // Best effort: a leftover directory does not block anything.
                let _ = files::remove_tree(&path);
            }
        }
        for orphan in Self::list_in(machines)?.iter().filter(|machine| machine.is_orphaned()) {
            orphan.delete()?;
        }
        Ok(lock)
    }

    fn resolve(
        &self,
        host: &Host,
        facts: &HostFacts,
        request: &MachineRecord,
        endpoint: Option<&AgentEndpoint>,
    ) -> Result<ResolvedMachine, ClusterError> {
        let mut file = request.file.clone();
        if request.origin.image.is_some() && !request.attended && request.member.is_none() {
            file.keep.get_or_insert_with(|| self.root_disk_file());
        }
        ResolvedMachine::resolve(
            host,
            facts,
            MachineParams {
                file: &file,
                base: &request.base,
                name: &self.name,
                dir: &self.dir,
                image: request.origin.image.as_ref(),
                console: match &request.origin.program {
                    _ if request.attended || request.member.is_some() => Console::Nothing,
                    Some(program) => Console::Program(program),
                    None => Console::Shell(None),
                },
                agent: endpoint,
                member: request.member.as_deref(),
                serials: Some(&request.serials),
            },
        )
    }

    fn agent_client(&self) -> Result<Option<Client>, ClusterError> {
        let Some(AgentAccess { address, identity }) = files::read_json(&self.access_file())? else {
            return Ok(None);
        };
        Ok(Some(Client::new(&identity, &self.name, address, Arc::new(DirectDialer))?))
    }

    fn failed(&self, action: &'static str, source: MachineError) -> ClusterError {
        ClusterError::Machine { action, node: self.name.clone(), source: Box::new(source) }
    }
}

/// Waits until the agent responds.
///
/// The port forwarder accepts connections before the guest is listening and may never answer them, so several attempts
/// are kept in flight.
async fn wait_for_agent(agent: &Client) {
    let mut answers = FuturesUnordered::new();
    loop {
        answers.push(agent.status());
        let pause = tokio::time::sleep(POLL_INTERVAL);
        tokio::pin!(pause);
        loop {
            tokio::select! {
                Some(answer) = answers.next() => if !answer.is_err_and(|e| e.is_unreachable()) { return },
                () = &mut pause => break,
            }
        }
    }
}

/// Derives the phase and its reason from whether the supervisor is alive and the last state that it recorded.
fn phase(supervised: bool, last: Option<&MachineState>, host_boot: Option<&str>) -> (Phase, Option<String>) {
    let Some(last) = last else { return (Phase::Stopped, None) };
    match (supervised, last.phase) {
        (true, MachinePhase::Starting) => (Phase::Starting, None),
        (true, MachinePhase::Running) => (Phase::Running, None),
        (true, _) => (Phase::Stopping, None),
        (false, MachinePhase::Stopped) => (Phase::Stopped, None),
        (false, MachinePhase::Failed) => (Phase::Failed, last.error.clone()),
        (false, _) => {
            let reason = match last.host_boot.as_deref() == host_boot {
                true => "its supervisor was killed",
                false => "the host has rebooted",
            };
            (Phase::Lost, Some(reason.to_owned()))
        }
    }
}

fn free_port() -> Result<u16, ClusterError> {
    let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|socket| socket.local_addr());
    Ok(free.map_err(|e| ClusterError::Refused(format!("cannot allocate a local port: {e}")))?.port())
}

/// Creates an agent endpoint and a matching client certificate. Each start gets new ones.
fn new_agent_endpoint(machine: &NodeName) -> Result<(AgentEndpoint, Identity), ClusterError> {
    // passt binds the port when the machine starts. If another process takes it first, that start fails and the next
    // one picks a new port.
    let port = free_port()?;
    let cluster = ClusterName::new("machine").map_err(|e| ClusterError::Refused(e.to_string()))?;
    let failed = |e: PkiError| ClusterError::Pki { cluster: cluster.clone(), source: Box::new(e) };
    let now = SystemTime::now().into();
    let ca = ClusterCa::create(&cluster, now).map_err(failed)?;
    let node = ca.issue_node(machine, &[], now).map_err(failed)?;
    let agent = AgentSpec {
        listen: (Ipv6Addr::UNSPECIFIED, AGENT_PORT).into(),
        ca_pem: node.ca_pem,
        certificate_pem: node.certificate_pem,
        key_pem: node.key_pem,
    };
    Ok((AgentEndpoint { port, agent }, ca.issue_client("owner", now).map_err(failed)?))
}

/// Creates the agent endpoint of a cluster member from the cluster's certificates, so that other members can connect
/// too.
fn member_agent_endpoint(member: &Member) -> Result<(AgentEndpoint, Identity), ClusterError> {
    let agent = member.agent.clone().into_agent_spec((Ipv6Addr::UNSPECIFIED, AGENT_PORT).into());
    Ok((AgentEndpoint { port: free_port()?, agent }, member.client.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_without_recorded_exit_is_lost() {
        let state = |phase, host_boot: &str| MachineState {
            supervisor_pid: 7,
            machine_pid: Some(8),
            boots: 1,
            phase,
            error: Some("why".to_owned()),
            host_boot: Some(host_boot.to_owned()),
            absence: None,
        };
        let now = |supervised, recorded, boot| phase(supervised, Some(&state(recorded, boot)), Some("now"));
        assert_eq!(phase(false, None, Some("now")), (Phase::Stopped, None));
        assert_eq!(now(true, MachinePhase::Running, "now"), (Phase::Running, None));
        assert_eq!(now(false, MachinePhase::Stopped, "before"), (Phase::Stopped, None));
        assert_eq!(now(false, MachinePhase::Failed, "now"), (Phase::Failed, Some("why".to_owned())));
        for phase in [MachinePhase::Starting, MachinePhase::Running, MachinePhase::Stopping] {
            assert!(now(false, phase, "now").1.is_some_and(|reason| reason.contains("killed")));
            assert!(now(false, phase, "before").1.is_some_and(|reason| reason.contains("rebooted")));
        }
    }
}
