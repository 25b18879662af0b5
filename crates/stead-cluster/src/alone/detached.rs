//! Machines that outlive the command that started them: their files, what is done with them, and the way to their agents.
//!
//! ```text
//! <machines>/
//!   .lock            held while a machine is made, started or removed
//!   <name>/
//!     request.json   what was asked for (made first): the machine is made from it at each start
//!     machine.json   what its supervisor runs, and the supervisor's other files
//!     access.json    the way to its agent, with a certificate
//!     spec/node.json what its node boots with
//!     root.raw       the changes of its image
//! ```

use super::{
    Alone, Console, Door, Wanted,
    container::{self, Origin},
    member::Member,
};
use crate::{ClusterError, Events, Host, files, health, wait::Waited};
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
use stead_model::format::{Format, Plain, Stored};
use stead_model::{
    Bytes, ClusterName, Digest, MachineFile, NodeName,
    cluster::Backend,
    machine::PublishWord,
    node::{AGENT_PORT, AgentSpec},
};

/// Another command holds the lock for as long as a supervisor takes to start.
const LOCK_PATIENCE: Duration = Duration::from_secs(30);
/// Pause between two attempts to reach an agent that has never answered.
const KNOCK: Duration = Duration::from_millis(200);
/// A machine that has not come up at this boot never will.
const HOPELESS: u32 = 4;
/// As many lines of its console say why.
const CONSOLE_LINES: usize = 15;
/// What a supervisor needs besides the machine's own time to end.
const TEARDOWN: Duration = Duration::from_secs(5);
/// The beginning of the names of directories that are being deleted.
const TRASH: &str = ".removed-";
/// The same of those that are being filled.
const NEW: &str = ".new-";
/// The lock of whoever fills one.
const FILLING: &str = "lock";
/// The lock of whoever copies a machine's disk.
const COPYING: &str = "copying.lock";

/// What a machine is made from.
const REQUEST: &str = "request.json";
/// The changes of its image.
pub(super) const KEPT_FILE: &str = "root.raw";

/// A machine in the background.
#[derive(Debug, Clone)]
pub struct Detached {
    name: NodeName,
    dir: PathBuf,
}

/// What a machine in the background is made from.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    /// Version of this format: 1.
    pub schema: u32,
    /// What was asked for.
    pub file: MachineFile,
    /// What its paths are relative to.
    pub base: PathBuf,
    /// Its image, as it was then: what the machine has changed fits no other.
    pub origin: Origin,
    /// It ends with the command that starts it, which runs a program in it through the agent. Then its changes stay in memory.
    #[serde(default)]
    pub attended: bool,
    /// Its part in a cluster. Then it keeps changes on its disks only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<Box<Member>>,
    /// What disks are called whose place in the file has changed: others before them came or went while it ran.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub serials: BTreeMap<PathBuf, String>,
}

impl Stored for Request {
    const FORMAT: Format = Format::with_field("machine record");
}

impl Request {
    /// For a machine that outlives the command and belongs to no cluster.
    pub fn new(file: MachineFile, base: PathBuf, origin: Origin) -> Self {
        let (attended, member, serials) = (false, None, BTreeMap::new());
        Self { schema: 1, file, base, origin, attended, member, serials }
    }

    /// What the disk is called that stands there in the file.
    pub(super) fn serial(&self, at: usize) -> String {
        let path = self.base.join(&self.file.disks[at].path);
        self.serials.get(&path).cloned().unwrap_or_else(|| super::disk_serial(at))
    }
}

/// The way to an agent.
#[derive(Serialize, Deserialize)]
struct Access {
    address: SocketAddr,
    identity: Identity,
}

impl Stored for Access {
    const FORMAT: Format = Format::new("agent access file");
}

/// What a disk was like: whoever writes to it changes that.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Seen {
    path: PathBuf,
    inode: (u64, u64),
    size: u64,
    modified_ns: i128,
}

/// What the disks of a machine are like that are there. Block devices do not tell.
fn seen(spec: &VmSpec) -> Vec<Seen> {
    let own = spec
        .vm
        .drives
        .iter()
        .filter(|drive| !drive.is_device && !drive.path.starts_with(spec.vm.dir.join("spec.tar")));
    let look = |path: &PathBuf| {
        let about = path.metadata().ok()?;
        let modified_ns = i128::from(about.mtime()) * 1_000_000_000 + i128::from(about.mtime_nsec());
        Some(Seen { path: path.clone(), inode: (about.dev(), about.ino()), size: about.len(), modified_ns })
    };
    own.filter_map(|drive| look(&drive.path)).collect()
}

/// How far the life of a machine is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// It is being started, or boots again.
    Starting,
    /// It runs.
    Running,
    /// It was told to end, and has not yet.
    Stopping,
    /// It ended as it should.
    Stopped,
    /// It halted, and its next start goes on from there.
    Suspended,
    /// It crashed, or could not be started.
    Failed,
    /// It ended without a word: this host stopped or crashed, or its supervisor was killed.
    Lost,
}

/// What there is to say of a machine.
#[derive(Debug, Clone, Serialize)]
pub struct Summary {
    /// Its name.
    pub name: NodeName,
    /// How far its life is.
    pub phase: Phase,
    /// Why it no longer runs, or stands still, where that is not what was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// The image or kernel that it boots.
    pub boots: String,
    /// What runs it; unknown before its first start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<Backend>,
    /// Virtual CPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    /// RAM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Bytes>,
    /// Ports of this host that lead to it.
    pub publish: Vec<PublishWord>,
    /// The process that runs it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<i32>,
    /// Its supervisor, which takes signals.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub supervisor: Option<i32>,
}

impl Detached {
    /// All of them, by name, also those that a command in the foreground has for its program. What a killed command left of one that it made or removed is none.
    ///
    /// # Errors
    /// Their directory exists and cannot be read.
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

    /// The one with this name.
    ///
    /// # Errors
    /// [`ClusterError::NoMachine`].
    pub fn find(host: &Host, name: &NodeName) -> Result<Self, ClusterError> {
        let found = Self::at(&host.machines(), name.clone());
        if found.exists() { Ok(found) } else { Err(ClusterError::NoMachine(name.clone())) }
    }

    /// Makes one, without starting it.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] when the name is taken or there can be no such machine; nothing is made then.
    pub fn create(
        host: &Host,
        facts: &HostFacts,
        name: &NodeName,
        request: &Request,
    ) -> Result<Self, ClusterError> {
        Self::create_filled(host, facts, name, request, |_| Ok(()))
    }

    /// As [`Self::create`], with what `fill` puts into its directory. It is there when that is complete, or never.
    pub(super) fn create_filled(
        host: &Host,
        facts: &HostFacts,
        name: &NodeName,
        request: &Request,
        fill: impl FnOnce(&Path) -> Result<(), ClusterError>,
    ) -> Result<Self, ClusterError> {
        let new = Self::at(&host.machines(), name.clone());
        let lock = new.lock()?;
        new.check_free()?;
        if let Some(image) = request.origin.image.as_ref().filter(|_| request.file.container.is_none()) {
            host.own_image(image)?;
        }
        let machine = new.resolve(host, facts, request, None)?;
        if request.attended && !backend::has_way_in(machine.spec.backend) {
            let why =
                format!("backend {} has no way into a machine, which a program needs", machine.spec.backend);
            return Err(ClusterError::Refused(why));
        }
        if new.dir.exists() {
            // Its files were deleted by hand, and it may still run.
            if new.kept_file().exists() {
                return Err(ClusterError::Refused(format!(
                    "{} has the changes of a machine {name} that was made before, without its `request.json`: move them away first",
                    new.dir.display()
                )));
            }
            supervise::kill(&new.dir).map_err(|e| new.failed("stop", e))?;
            new.delete()?;
        }
        let made = new.dir.with_file_name(format!("{NEW}{name}"));
        files::private_dir(&made)?;
        let filling = Lock::take(&made.join(FILLING), Duration::ZERO)
            .map_err(ClusterError::file("lock", &made))
            .inspect_err(|_| drop(fs::remove_dir_all(&made)))?;
        let filling = filling.ok_or_else(|| {
            ClusterError::Refused(format!("another command is making a machine {name}: choose another name"))
        })?;
        drop(lock);
        let filled = fill(&made).and_then(|()| {
            files::write_json(&made.join(REQUEST), request)?;
            let _lock = new.lock()?;
            new.check_free()?;
            fs::rename(&made, &new.dir).map_err(ClusterError::file("make", &new.dir))
        });
        if let Err(e) = filled {
            let _ = fs::remove_dir_all(&made);
            return Err(e);
        }
        let _ = fs::remove_file(new.dir.join(FILLING));
        drop(filling);
        Ok(new)
    }

    /// Refuses a name that another machine has.
    fn check_free(&self) -> Result<(), ClusterError> {
        match self.exists() {
            true => Err(ClusterError::Refused(format!(
                "there is already a machine {0}: `stead machine start {0}` starts it; use another name for a new one",
                self.name
            ))),
            false => Ok(()),
        }
    }

    /// Starts it, unless it runs. Its supervisor has it when this returns; whether it boots is for [`Detached::wait`].
    ///
    /// # Errors
    /// What it is made from is gone, or its supervisor does not start.
    pub fn start(&self, host: &Host, facts: &HostFacts) -> Result<(), ClusterError> {
        // Without the lock: a clean end takes its time.
        supervise::finish_end(&self.dir).map_err(|e| self.failed("stop", e))?;
        let _lock = self.lock()?;
        let request = self.request()?;
        if supervise::observe(&self.dir).is_some() {
            return Ok(());
        }
        let copying = self.dir.join(COPYING);
        if Lock::is_held(&copying).unwrap_or(false) {
            return Err(ClusterError::Refused(format!(
                "the disk of machine {} is being copied: start it when `stead machine fork` has ended",
                self.name
            )));
        }
        if let Some(image) = &request.origin.image
            && let manifest = container::store(host, image)?.blob(image)
            && !manifest.exists()
        {
            return Err(ClusterError::Refused(format!(
                "the image of machine {} is gone from the store, which had it as {}: the machine's changes fit no other; build the image again from the same inputs, or remove the machine",
                self.name,
                manifest.display()
            )));
        }
        // One that is damaged is made anew.
        if let Some(suspended) = self.spec().ok().flatten().filter(backend::is_suspended) {
            return self.go_on(host, suspended);
        }
        let (door, identity) = match &request.member {
            Some(member) => door_of(member)?,
            None => door(&self.name)?,
        };
        let machine = self.resolve(host, facts, &request, Some(&door))?;
        if let Some(kept) = machine.kept().filter(|kept| self.has_spoken() && !kept.exists()) {
            return Err(ClusterError::Refused(format!(
                "{} is gone, which keeps the changes of machine {}",
                kept.display(),
                self.name
            )));
        }
        machine.check(facts)?;
        machine.write()?;
        let access = self.access_file();
        match machine.has_agent() {
            true => {
                let address = (Ipv4Addr::LOCALHOST, door.port).into();
                files::write_json(&access, &Access { address, identity }).map(drop)?;
            }
            false => drop(fs::remove_file(&access)),
        }
        supervise::spawn_alone(&host.exe, &machine.spec, request.attended)
            .map(drop)
            .map_err(|e| self.failed("start", e))
    }

    /// Starts it where it was suspended: as it was then, but for the port of this host that leads to its agent.
    fn go_on(&self, host: &Host, mut spec: VmSpec) -> Result<(), ClusterError> {
        let Plain::<Vec<Seen>>(before) = files::read_json(&self.seen_file())?.unwrap_or_default();
        let now = seen(&spec);
        if let Some(changed) = before.iter().find(|disk| !now.contains(disk)) {
            return Err(ClusterError::Refused(format!(
                "disk {} is gone or was changed since machine {1} was suspended, which remembers what was on it and would destroy it; `stead machine stop --kill {1}` forgets where it was",
                changed.path.display(),
                self.name
            )));
        }
        let path = self.access_file();
        if let Some(mut access) = files::read_json::<Access>(&path)? {
            access.address.set_port(free_port()?);
            let ports = spec.vm.nics.iter_mut().filter_map(|nic| match &mut nic.link {
                Link::In(ports) => Some(ports),
                _ => None,
            });
            for port in ports.flatten().filter(|port| port.port == AGENT_PORT) {
                port.listen = access.address;
            }
            files::write_json(&path, &access)?;
        }
        let started = supervise::spawn_alone(&host.exe, &spec, false);
        started.map(drop).map_err(|e| self.failed("start", e))
    }

    fn access_file(&self) -> PathBuf {
        self.dir.join("access.json")
    }

    /// Waits until all services of its node run. Without an agent there is nothing to wait for.
    ///
    /// # Errors
    /// [`ClusterError::Node`]: it has ended, or does not come up.
    pub async fn wait(&self, events: &Events) -> Result<(), ClusterError> {
        let Some(agent) = self.way_in()? else { return Ok(()) };
        let spec = self.spec()?.ok_or_else(|| ClusterError::MachineStopped(self.name.clone()))?;
        let patience = backend::patience(spec.backend, spec.vm.accelerator).running;
        let waited = Waited { cluster: None, name: &self.name, dir: &self.dir };
        tokio::select! {
            () = first_answer(&agent) => {}
            () = self.ended() => {}
            () = tokio::time::sleep(patience) => {}
            () = self.keeps_rebooting() => {
                let why = "it boots again and again, and never comes up".to_owned();
                let tail = files::tail(&console::path(&self.dir), CONSOLE_LINES);
                return Err(ClusterError::Node { cluster: None, node: self.name.clone(), why, tail });
            }
        }
        let what = "its services to run";
        let status = match waited.until(&agent, events, Instant::now() + patience, what, health::runs).await {
            // Its one program may be a short one.
            Err(ClusterError::Node { .. }) if self.has_stopped() => return Ok(()),
            // Its supervisor knows better than those who wait.
            Err(ClusterError::Node { .. }) if let Some(why) = self.failure() => {
                let (node, tail) = (self.name.clone(), String::new());
                return Err(ClusterError::Node { cluster: None, node, why, tail });
            }
            status => status?,
        };
        events.node(&self.name, "running", health::uptime(&status));
        Ok(())
    }

    /// Whether anything was ever printed on its console: else it never ran.
    pub fn has_spoken(&self) -> bool {
        console::path(&self.dir).metadata().is_ok_and(|about| about.len() > 0)
    }

    /// Whether its kernel has panicked, as its console says.
    pub fn has_panicked(&self) -> bool {
        console::has_panicked(&self.dir)
    }

    /// Whether it has ended as it should.
    fn has_stopped(&self) -> bool {
        supervise::observe(&self.dir).is_none()
            && supervise::last_state(&self.dir).is_some_and(|state| state.phase == MachinePhase::Stopped)
    }

    /// Why its supervisor has given up.
    fn failure(&self) -> Option<String> {
        let ended = supervise::last_state(&self.dir).filter(|_| supervise::observe(&self.dir).is_none());
        ended.filter(|state| state.phase == MachinePhase::Failed).and_then(|state| state.error)
    }

    /// Waits until it has booted so often that it will never come up: a kernel that panics reboots.
    async fn keeps_rebooting(&self) {
        while supervise::observe(&self.dir).is_none_or(|state| state.boots < HOPELESS) {
            tokio::time::sleep(KNOCK).await;
        }
    }

    /// Waits until it no longer runs.
    async fn ended(&self) {
        while supervise::observe(&self.dir).is_some() {
            tokio::time::sleep(KNOCK).await;
        }
    }

    /// Stops it, unless it does not run: cleanly within its time, or at once. The answer is what there is to say of its end.
    ///
    /// # Errors
    /// Even when killed it does not end. One that is suspended does not run: if `at_once` it forgets where it was.
    pub fn stop(&self, at_once: bool) -> Result<Option<String>, ClusterError> {
        if supervise::observe(&self.dir).is_none()
            && self.spec().ok().flatten().is_some_and(|spec| backend::is_suspended(&spec))
        {
            if !at_once {
                return Err(ClusterError::Refused(format!(
                    "machine {0} is suspended: `stead machine start {0}` goes on with it, `stead machine stop --kill {0}` forgets where it was",
                    self.name
                )));
            }
            let _lock = self.lock()?;
            return supervise::forget(&self.dir).map(|()| None).map_err(|e| self.failed("stop", e));
        }
        let ran = supervise::observe(&self.dir).is_some();
        self.end(at_once)?;
        Ok(supervise::last_state(&self.dir).and_then(|state| state.error).filter(|_| ran))
    }

    /// Fails if a newer Stead made or started the machine.
    fn refuse_newer(&self) -> Result<(), ClusterError> {
        crate::formats::refuse_newer::<Request>(&self.request_file())?;
        crate::formats::refuse_newer::<VmSpec>(&self.dir.join("machine.json"))?;
        crate::formats::refuse_newer::<MachineState>(&self.dir.join("state.json"))
    }

    fn end(&self, at_once: bool) -> Result<(), ClusterError> {
        self.refuse_newer()?;
        let ended = if at_once {
            supervise::kill(&self.dir)
        } else {
            let grace = self.spec().ok().flatten().map_or(0, |spec| spec.vm.stop_timeout_s);
            supervise::stop(&self.dir, Duration::from_secs(u64::from(grace)) + TEARDOWN)
        };
        ended.map_err(|e| self.failed("stop", e))
    }

    /// Writes down where it is, and ends it. Its next start goes on from there.
    ///
    /// # Errors
    /// It does not run, or its backend cannot.
    pub async fn suspend(&self) -> Result<(), ClusterError> {
        let spec = self.spec()?.filter(|_| supervise::observe(&self.dir).is_some());
        let spec = spec.ok_or_else(|| ClusterError::MachineStopped(self.name.clone()))?;
        // Its supervisor finishes or undoes this if this process does not.
        let path = supervise::suspending(&self.dir);
        let lock = Lock::take(&path, Duration::ZERO).map_err(ClusterError::file("lock", &path))?;
        let _lock = lock.ok_or_else(|| ClusterError::MachineBusy(self.name.clone()))?;
        self.refuse_newer()?;
        // It stands still by then, and its disks are written.
        let note = || stead_files::write_json(&self.seen_file(), &Plain(seen(&spec)), Durability::Durable);
        backend::suspend(&spec, &note).await.map_err(|e| super::refused(&self.name, "suspend", e))?;
        self.end(true)
    }

    /// Where it is written what its disks were like when it was suspended.
    fn seen_file(&self) -> PathBuf {
        self.dir.join("disks.json")
    }

    /// Removes it with the changes of its image. Disks that were given to it stay. One that runs is killed if `force`.
    ///
    /// # Errors
    /// [`ClusterError::Refused`] when it runs, or it cannot be removed.
    pub fn remove(self, force: bool) -> Result<(), ClusterError> {
        if force {
            self.end(true)?;
        }
        let lock = self.lock()?;
        if supervise::observe(&self.dir).is_some() {
            return Err(ClusterError::Refused(format!(
                "machine {0} runs: `stead machine stop {0}` stops it, `--force` kills it first",
                self.name
            )));
        }
        self.delete()?;
        drop(lock);
        Ok(())
    }

    /// Deletes its directory, which is nobody's from the first moment on. The lock is held.
    fn delete(&self) -> Result<(), ClusterError> {
        if let Some(spec) = self.spec().ok().flatten() {
            // What is mounted in it must not be deleted.
            supervise::cleanup_alone(&spec)
                .map_err(|e| self.failed("clean up", MachineError::Teardown(e)))?;
        }
        files::check_unmounted(&self.dir)?;
        let trash = self.dir.with_file_name(format!("{TRASH}{}", self.name));
        match fs::rename(&self.dir, &trash) {
            // Another command was faster.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed.map_err(ClusterError::file("remove", &self.dir))?,
        }
        files::remove_tree(&trash)
    }

    /// Holds its disk for a copy: nobody starts it meanwhile, or copies it at the same time.
    pub(super) fn hold_disk(&self) -> Result<Lock, ClusterError> {
        let path = self.dir.join(COPYING);
        let held = Lock::wait(&path).map_err(ClusterError::file("lock", &path))?;
        // Whoever was starting it has done so.
        let _lock = self.lock()?;
        Ok(held)
    }

    /// Whether it is a member of a cluster, as a pod's is.
    ///
    /// # Errors
    /// Its files are damaged.
    pub fn is_member(&self) -> Result<bool, ClusterError> {
        Ok(self.request()?.member.is_some())
    }

    /// Whether a command that ran a program in it was killed: it has ended, and is nobody's any more.
    fn is_left(&self) -> bool {
        self.request().is_ok_and(|request| request.attended)
            && self.dir.join("state.json").exists()
            && supervise::observe(&self.dir).is_none()
    }

    /// A client of its agent.
    ///
    /// # Errors
    /// [`ClusterError::MachineStopped`], or it has none.
    pub fn agent(&self) -> Result<Client, ClusterError> {
        if supervise::observe(&self.dir).is_none() {
            return Err(ClusterError::MachineStopped(self.name.clone()));
        }
        self.way_in()?.ok_or_else(|| {
            let name = &self.name;
            ClusterError::Refused(format!(
                "machine {name} has no agent: that takes an image, and the backend qemu; `stead machine console {name}` leads to it"
            ))
        })
    }

    /// What there is to say of it.
    ///
    /// # Errors
    /// Its files are damaged.
    pub fn summary(&self) -> Result<Summary, ClusterError> {
        let (request, spec) = (self.request()?, self.spec()?);
        let state = supervise::observe(&self.dir);
        let last = state.clone().or_else(|| supervise::last_state(&self.dir));
        let (phase, why) = match phase(state.is_some(), last.as_ref(), supervise::host_boot().as_deref()) {
            // It stays so when it could not go on, and says why.
            (Phase::Stopped | Phase::Failed | Phase::Lost, why)
                if spec.as_ref().is_some_and(backend::is_suspended) =>
            {
                (Phase::Suspended, why)
            }
            (Phase::Running, _) if supervise::no_room(&self.dir).exists() => {
                let why = "it stands still until there is room on this host's disk";
                (Phase::Running, Some(why.to_owned()))
            }
            other => other,
        };
        let file = request.file;
        Ok(Summary {
            name: self.name.clone(),
            phase,
            why,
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

    /// What its supervisor runs or ran last; `None` before its first start.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn spec(&self) -> Result<Option<VmSpec>, ClusterError> {
        files::read_json(&self.dir.join("machine.json"))
    }

    /// The files of the image store that it needs, its image's manifest among them.
    ///
    /// # Errors
    /// Its files are damaged.
    pub fn files(&self) -> Result<Vec<Digest>, ClusterError> {
        let vm = self.spec()?.map(|spec| spec.vm);
        let paths = vm.iter().flat_map(|vm| {
            let drives = vm.drives.iter().map(|drive| &drive.path);
            drives.chain(&vm.kernel).chain(&vm.initrd).chain(&vm.stead_node)
        });
        Ok(paths.filter_map(|path| Digest::of_blob(path)).chain(self.request()?.origin.image).collect())
    }

    /// Its name.
    pub fn name(&self) -> &NodeName {
        &self.name
    }

    /// Its directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn at(machines: &Path, name: NodeName) -> Self {
        Self { dir: machines.join(name.as_str()), name }
    }

    fn exists(&self) -> bool {
        self.request_file().exists()
    }

    pub(super) fn request_file(&self) -> PathBuf {
        self.dir.join(REQUEST)
    }

    /// Where it keeps the changes of its image, unless it was told another place.
    fn kept_file(&self) -> PathBuf {
        self.dir.join(KEPT_FILE)
    }

    /// What it is made from.
    pub(super) fn request(&self) -> Result<Request, ClusterError> {
        files::read_json(&self.request_file())?.ok_or_else(|| ClusterError::NoMachine(self.name.clone()))
    }

    /// Holds off other commands, and deletes what killed ones left of machines that they made or removed.
    pub(super) fn lock(&self) -> Result<Lock, ClusterError> {
        let machines = self.dir.parent().unwrap_or(&self.dir);
        files::private_dir(machines)?;
        let path = machines.join(".lock");
        let lock = Lock::take(&path, LOCK_PATIENCE).map_err(ClusterError::file("lock", &path))?;
        let lock = lock.ok_or_else(|| ClusterError::MachineBusy(self.name.clone()))?;
        self.refuse_newer()?;
        for entry in fs::read_dir(machines).into_iter().flatten().flatten() {
            let (name, path) = (entry.file_name(), entry.path());
            let name = name.to_string_lossy();
            let is_being_filled = || matches!(Lock::take(&path.join(FILLING), Duration::ZERO), Ok(None));
            if name.starts_with(TRASH) || (name.starts_with(NEW) && !is_being_filled()) {
                // It is nobody's, and keeps nobody from anything else.
                let _ = files::remove_tree(&path);
            }
        }
        for left in Self::list_in(machines)?.iter().filter(|machine| machine.is_left()) {
            left.delete()?;
        }
        Ok(lock)
    }

    fn resolve(
        &self,
        host: &Host,
        facts: &HostFacts,
        request: &Request,
        door: Option<&Door>,
    ) -> Result<Alone, ClusterError> {
        let mut file = request.file.clone();
        if request.origin.image.is_some() && !request.attended && request.member.is_none() {
            file.keep.get_or_insert_with(|| self.kept_file());
        }
        Alone::resolve(
            host,
            facts,
            Wanted {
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
                door,
                member: request.member.as_deref(),
                serials: Some(&request.serials),
            },
        )
    }

    fn way_in(&self) -> Result<Option<Client>, ClusterError> {
        let Some(Access { address, identity }) = files::read_json(&self.access_file())? else {
            return Ok(None);
        };
        Ok(Some(Client::new(&identity, &self.name, address, Arc::new(DirectDialer))?))
    }

    fn failed(&self, action: &'static str, source: MachineError) -> ClusterError {
        ClusterError::Machine { action, node: self.name.clone(), source: Box::new(source) }
    }
}

/// Waits until an agent answers. What forwards a port takes connections before the machine can, and may forget them: whoever waits for
/// the answer to one waits in vain, so there are always several.
async fn first_answer(agent: &Client) {
    let mut answers = FuturesUnordered::new();
    loop {
        answers.push(agent.status());
        let pause = tokio::time::sleep(KNOCK);
        tokio::pin!(pause);
        loop {
            tokio::select! {
                Some(answer) = answers.next() => if !answer.is_err_and(|e| e.is_unreachable()) { return },
                () = &mut pause => break,
            }
        }
    }
}

/// How far the life of a machine is, whose supervisor lives or not, and said this last. Pure.
fn phase(supervised: bool, last: Option<&MachineState>, host_boot: Option<&str>) -> (Phase, Option<String>) {
    let Some(last) = last else { return (Phase::Stopped, None) };
    match (supervised, last.phase) {
        (true, MachinePhase::Starting) => (Phase::Starting, None),
        (true, MachinePhase::Running) => (Phase::Running, None),
        (true, _) => (Phase::Stopping, None),
        (false, MachinePhase::Stopped) => (Phase::Stopped, None),
        (false, MachinePhase::Failed) => (Phase::Failed, last.error.clone()),
        (false, _) => {
            let why = match last.host_boot.as_deref() == host_boot {
                true => "its supervisor was killed",
                false => "this host has rebooted since",
            };
            (Phase::Lost, Some(why.to_owned()))
        }
    }
}

fn free_port() -> Result<u16, ClusterError> {
    let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|socket| socket.local_addr());
    Ok(free.map_err(|e| ClusterError::Refused(format!("this host has no free port: {e}")))?.port())
}

/// A way to the agent of a machine that is about to start, and the certificate for this end of it. Each start has its own.
fn door(machine: &NodeName) -> Result<(Door, Identity), ClusterError> {
    // passt takes the port when the machine starts. Should another program be faster, the start fails, and the next has another.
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
    Ok((Door { port, agent }, ca.issue_client("owner", now).map_err(failed)?))
}

/// The same for a member of a cluster, whose agent others reach, too.
fn door_of(member: &Member) -> Result<(Door, Identity), ClusterError> {
    let agent = member.agent.clone().into_agent_spec((Ipv6Addr::UNSPECIFIED, AGENT_PORT).into());
    Ok((Door { port: free_port()?, agent }, member.client.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_ended_without_a_word_is_lost() {
        let state = |phase, host_boot: &str| MachineState {
            supervisor_pid: 7,
            machine_pid: Some(8),
            boots: 1,
            phase,
            error: Some("why".to_owned()),
            host_boot: Some(host_boot.to_owned()),
            absence: None,
        };
        let now = |supervised, said, boot| phase(supervised, Some(&state(said, boot)), Some("now"));
        assert_eq!(phase(false, None, Some("now")), (Phase::Stopped, None));
        assert_eq!(now(true, MachinePhase::Running, "now"), (Phase::Running, None));
        assert_eq!(now(false, MachinePhase::Stopped, "before"), (Phase::Stopped, None));
        assert_eq!(now(false, MachinePhase::Failed, "now"), (Phase::Failed, Some("why".to_owned())));
        for phase in [MachinePhase::Starting, MachinePhase::Running, MachinePhase::Stopping] {
            assert!(now(false, phase, "now").1.is_some_and(|why| why.contains("killed")));
            assert!(now(false, phase, "before").1.is_some_and(|why| why.contains("rebooted")));
        }
    }
}
