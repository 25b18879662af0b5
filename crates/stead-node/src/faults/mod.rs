//! Injects the faults that only the node itself can: those of its processes, its pods' traffic, its clock and its files. The host
//! decides when they start and end. Only damage to a file outlasts a reboot.

mod pod_traffic;
mod processes;
mod reactions;
mod storage;

use pod_traffic::{PodTraffic, Separations, TrafficError};
use rustix::process::Signal;
use std::{collections::BTreeMap, io, net::IpAddr, path::Path, sync::Arc, time::Duration};
use stead_core::MacAddress;
use stead_init::{
    clock,
    disks::fill,
    handle::{Handle, Interruption},
    sys::blocking::blocking,
};
use stead_netlink::{Netlink, NetlinkError};
use stead_spec::{
    agent::{EventKind, FaultOutcome, FaultRequest},
    faults::{Offset, Process, Reaction, Sign},
    node::Neighbour,
};
use storage::Storage;
use tokio::{sync::Mutex, task::AbortHandle};

/// How often a pod or instance that must stay dead is killed again.
const KILL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a full disk is filled again, because programs free space when they delete files.
const REFILL_INTERVAL: Duration = Duration::from_secs(1);
/// A locally administered address that no interface has. Frames to it are lost.
const NOWHERE: MacAddress = MacAddress([0x02, 0xad, 0xff, 0xff, 0xff, 0xff]);

#[derive(Debug, thiserror::Error)]
pub enum FaultError {
    #[error("cannot fill disk {0}")]
    Fill(String, #[source] io::Error),
    #[error("cannot change the files on the disks")]
    Storage(#[source] io::Error),
    #[error("the calls of service {0} are not watched")]
    Unwatched(String),
    #[error("invalid regular expression")]
    Pattern(#[from] regex_lite::Error),
    #[error("cannot set the clock")]
    Clock(#[source] rustix::io::Errno),
    #[error(transparent)]
    Network(#[from] NetlinkError),
    #[error("cannot change the traffic of {0}")]
    Traffic(Process, #[source] TrafficError),
    #[error("cannot stop or resume forwarding between the pods")]
    Separation(#[source] stead_os::CommandError),
}

/// The node's active faults. Clones share them.
#[derive(Debug, Clone)]
pub struct Faults {
    handle: Handle,
    active: Arc<Mutex<Active>>,
}

#[derive(Debug, Default)]
struct Active {
    killed: BTreeMap<Process, Task>,
    /// Each task continues its process if the node shuts down.
    paused: BTreeMap<Process, Task>,
    /// Each task keeps its disk full.
    full: BTreeMap<String, Task>,
    silenced: Vec<Neighbour>,
    pod_traffic: PodTraffic,
    separations: Separations,
    /// The service of each trap that keeps it dead after a kill.
    killing_traps: BTreeMap<u64, String>,
}

/// A background task that ends when this value is dropped.
#[derive(Debug)]
struct Task(AbortHandle);

impl Task {
    fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(work).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Faults {
    pub fn new(handle: Handle) -> Self {
        Self { handle, active: Arc::default() }
    }

    pub async fn apply(&self, request: FaultRequest) -> Result<FaultOutcome, FaultError> {
        let found = FaultOutcome { found: true, ..FaultOutcome::default() };
        let handle = self.handle.clone();
        let mut active = self.active.lock().await;
        match request {
            FaultRequest::Kill { process, hold } => {
                if !processes::exists(&handle, &process).await {
                    return Ok(FaultOutcome::default());
                }
                handle.event(EventKind::ServiceEnded, format!("fault: killing {process}"));
                if let Process::Service(name) = &process {
                    interrupt(&handle, name, Interruption::Kill, hold);
                }
                processes::signal(&handle, &process, Signal::KILL).await;
                if hold {
                    active.killed.insert(process.clone(), Task::spawn(keep_dead(handle, process)));
                }
            }
            FaultRequest::Restart { process, hold } => {
                let Some(name) = service_name(&handle, &process) else { return Ok(FaultOutcome::default()) };
                handle.event(EventKind::ServiceStopped, format!("fault: restarting {process}"));
                interrupt(&handle, name, Interruption::Restart, hold);
            }
            FaultRequest::Release { process } => {
                active.killed.remove(&process);
                if let Process::Service(name) = &process {
                    handle.hold_service(name, false);
                }
            }
            FaultRequest::Pause { process } => {
                if !processes::signal(&handle, &process, Signal::STOP).await {
                    return Ok(FaultOutcome::default());
                }
                handle.event(EventKind::ServiceStopped, format!("fault: paused {process}"));
                let paused = process.clone();
                let resume_for_shutdown = async move {
                    handle.stop_requested().await;
                    processes::signal(&handle, &paused, Signal::CONT).await;
                };
                active.paused.insert(process, Task::spawn(resume_for_shutdown));
            }
            FaultRequest::Resume { process } => {
                if active.paused.remove(&process).is_some() {
                    processes::signal(&handle, &process, Signal::CONT).await;
                    handle.event(EventKind::ServiceStarted, format!("fault: resumed {process}"));
                }
            }
            FaultRequest::Fill { disk, full: true } if active.full.contains_key(&disk) => {}
            FaultRequest::Fill { disk, full: true } => {
                let serial = disk.clone();
                let root = handle.spec().root.clone();
                let filled = blocking(move || fill::fill(&serial, &root)).await;
                if !filled.map_err(|e| FaultError::Fill(disk.clone(), e))? {
                    return Ok(FaultOutcome::default());
                }
                handle.event(EventKind::Disk, format!("fault: filled disk {disk}"));
                active.full.insert(disk.clone(), Task::spawn(keep_full(handle, disk)));
            }
            FaultRequest::Fill { disk, full: false } => {
                if active.full.remove(&disk).is_some() {
                    let serial = disk.clone();
                    blocking(move || fill::free(&serial)).await;
                    handle.event(EventKind::Disk, format!("fault: freed disk {disk}"));
                }
            }
            FaultRequest::Clock { offset_us } => {
                clock::shift(offset_us).map_err(FaultError::Clock)?;
                handle.event(EventKind::Clock, format!("fault: the clock's offset is {}", Offset(offset_us)));
            }
            FaultRequest::Silence { neighbours } => self.silence(&mut active.silenced, &neighbours).await?,
            FaultRequest::PodAddresses { pod } => {
                let addresses = pod_traffic::addresses(&handle, &pod).await;
                let addresses = addresses.map_err(|e| FaultError::Traffic(pod, e))?;
                let masqueraded_as = pod_traffic::masquerade_addresses(handle.spec());
                return Ok(FaultOutcome {
                    found: !addresses.is_empty(),
                    addresses,
                    masqueraded_as,
                    separates_pods: true,
                    ..found
                });
            }
            FaultRequest::PodTraffic { name, rules } => {
                let has_pod = active.pod_traffic.set(&handle, &name, rules.clone()).await?;
                active.separations.set(&handle, &name, &rules).await.map_err(FaultError::Separation)?;
                return Ok(FaultOutcome { found: has_pod, ..found });
            }
            FaultRequest::WriteBack { percent } => {
                let write = move || storage::write_back(&Storage::observe(&handle.spec().root), percent);
                blocking(write).await.map_err(FaultError::Storage)?;
            }
            FaultRequest::Damage { file, damage } => {
                let root = handle.spec().root.clone();
                let damaged =
                    blocking(move || storage::damage(&Storage::observe(&root), &file, damage)).await;
                let Some(result) = damaged.map_err(FaultError::Storage)? else {
                    return Ok(FaultOutcome::default());
                };
                handle.event(EventKind::Disk, format!("fault: {result}"));
            }
            FaultRequest::Arm { id, process, moment, reaction, hold } => {
                let Some(name) = service_name(&handle, &process) else { return Ok(FaultOutcome::default()) };
                if matches!(moment.sign, Sign::Call { .. }) && !handle.traps().watches(name) {
                    return Err(FaultError::Unwatched(name.to_owned()));
                }
                if reaction == Reaction::FailWrite {
                    storage::check_kernel().map_err(FaultError::Storage)?;
                }
                if hold && reaction == Reaction::Kill {
                    active.killing_traps.insert(id, name.to_owned());
                }
                let reactor = reactions::reactor(handle.clone(), name.to_owned(), reaction, hold);
                handle.traps().arm(id, name, moment, reactor)?;
            }
            FaultRequest::Inspect { id, is_last } => {
                return Ok(FaultOutcome { fired: handle.traps().inspect(id, is_last), ..found });
            }
            FaultRequest::Disarm { id } => {
                let has_fired = handle.traps().inspect(id, true).is_some();
                handle.traps().disarm(id);
                if let Some(name) = active.killing_traps.remove(&id).filter(|_| has_fired) {
                    handle.hold_service(&name, false);
                }
            }
            FaultRequest::Survey => {
                let storage = Storage::observe(&handle.spec().root);
                let mut points = handle.traps().take_crash_points();
                points.retain(|point, _| storage.mount_of(Path::new(point.file.as_str())).is_some());
                let files = points.keys().map(|point| point.file.clone());
                let without_failed_writes =
                    files.filter(|file| !storage.can_fail_writes(Path::new(file.as_str()))).collect();
                let crash_points = points.into_iter().collect();
                return Ok(FaultOutcome { crash_points, without_failed_writes, ..found });
            }
        }
        Ok(found)
    }

    /// Sends the frames for these neighbours to [`NOWHERE`]. Unlike a firewall rule, this needs no program in the image
    /// and no module in the host's kernel.
    async fn silence(&self, silenced: &mut Vec<Neighbour>, addresses: &[IpAddr]) -> Result<(), NetlinkError> {
        let netlink = Netlink::open()?;
        while let Some(at) = silenced.iter().position(|old| !addresses.contains(&old.address)) {
            netlink.remove_neighbour(&silenced[at]).await?;
            silenced.swap_remove(at);
        }
        for interface in &self.handle.spec().network.interfaces {
            for address in addresses
                .iter()
                .filter(|address| interface.addresses.iter().any(|network| network.contains(*address)))
            {
                let neighbour =
                    Neighbour { interface: interface.name.clone(), address: *address, mac: NOWHERE };
                netlink.add_neighbour(&neighbour).await?;
                if !silenced.contains(&neighbour) {
                    silenced.push(neighbour);
                }
            }
        }
        Ok(())
    }
}

/// Returns the name of the process, if it is a service of this node.
fn service_name<'a>(handle: &Handle, process: &'a Process) -> Option<&'a str> {
    match process {
        Process::Service(name) => handle.service(name).map(|_| name.as_str()),
        Process::Pod(_) | Process::Instance(_) => None,
    }
}

/// With `hold`, the service does not start again until it is released.
fn interrupt(handle: &Handle, service: &str, interruption: Interruption, hold: bool) {
    if hold {
        handle.hold_service(service, true);
    }
    handle.interrupt_service(service, interruption);
}

async fn keep_dead(handle: Handle, process: Process) {
    loop {
        tokio::time::sleep(KILL_INTERVAL).await;
        processes::signal(&handle, &process, Signal::KILL).await;
    }
}

/// Keeps the disk full until the node shuts down, when its services need space again.
async fn keep_full(handle: Handle, serial: String) {
    while tokio::time::timeout(REFILL_INTERVAL, handle.stop_requested()).await.is_err() {
        let serial = serial.clone();
        // After an error, the disk has as little space as this fault can leave.
        let _ = blocking(move || fill::refill(&serial)).await;
    }
    blocking(move || fill::free(&serial)).await;
}
