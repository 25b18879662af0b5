//! State shared by all parts of a running node: the status that the agent reports, its certificate, and the stop request.

mod certificate;

pub use certificate::Certificate;

use crate::{
    sys::{log::Log, reaper::Reaper},
    traps::Traps,
    wipe::{Refusal, Wipe},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use stead_spec::{
    agent::{
        DamagedDisk, DiskStatus, EventKind, NodePhase, NodeStatus, ServiceStatus, TimelineEvent, WipeRequest,
    },
    node::{NodeSpec, SharedRoute},
};
use tokio::sync::watch;

/// Number of most recent events kept in the timeline, so that a crash-looping service cannot exhaust memory.
const MAX_TIMELINE: usize = 500;
/// Number of warnings kept. The oldest ones are kept, because the first failure usually explains the rest.
const MAX_WARNINGS: usize = 500;

/// A request to stop the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// Power off, giving services this long to stop.
    Shutdown(Duration),
    /// Reboot, giving services this long to stop.
    Reboot(Duration),
}

impl Stop {
    pub fn timeout(self) -> Duration {
        let (Self::Shutdown(timeout) | Self::Reboot(timeout)) = self;
        timeout
    }
}

/// How a fault ends the current run of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    Kill,
    /// The supervisor stops the service gracefully, and starts it again whatever its restart policy.
    Restart,
}

/// Keeps [`Handle::halt_allowed`] pending until it is dropped.
#[derive(Debug, Clone)]
pub struct HaltDelay {
    _receiver: watch::Receiver<()>,
}

/// A cheaply cloneable handle to the node's shared state.
#[derive(Debug, Clone)]
pub struct Handle(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    spec: NodeSpec,
    started: Instant,
    boot_id: String,
    log_dir: PathBuf,
    log: Log,
    reaper: Reaper,
    stop: watch::Sender<Option<Stop>>,
    halt_delays: watch::Sender<()>,
    /// The services that a fault keeps from restarting.
    held: watch::Sender<BTreeSet<String>>,
    interruptions: watch::Sender<BTreeMap<String, Interruption>>,
    traps: Traps,
    certificate: Certificate,
    wipe: Wipe,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    phase: NodePhase,
    timeline: VecDeque<TimelineEvent>,
    services: Vec<ServiceStatus>,
    disks: Vec<DiskStatus>,
    damaged_disks: Vec<DamagedDisk>,
    warnings: Vec<String>,
    unmet: Vec<String>,
    rescue: Option<String>,
    routes: Vec<SharedRoute>,
    has_run: bool,
    was_contacted: bool,
}

impl State {
    fn push_event(&mut self, event: TimelineEvent) {
        while self.timeline.len() >= MAX_TIMELINE {
            self.timeline.pop_front();
        }
        self.timeline.push_back(event);
    }
}

impl Handle {
    /// Creates the state. `started` is when init started, and `log_dir` is where all logs are written.
    pub fn new(spec: NodeSpec, started: Instant, boot_id: String, log_dir: PathBuf, reaper: Reaper) -> Self {
        let log = Log::new(log_dir.join("node.log"), started);
        let routes = spec.network.routes.clone();
        Self(Arc::new(Inner {
            spec,
            started,
            boot_id,
            log_dir,
            log,
            reaper,
            stop: watch::Sender::new(None),
            halt_delays: watch::Sender::new(()),
            held: watch::Sender::default(),
            interruptions: watch::Sender::default(),
            traps: Traps::default(),
            certificate: Certificate::default(),
            wipe: Wipe::default(),
            state: Mutex::new(State {
                phase: NodePhase::Booting,
                timeline: VecDeque::new(),
                services: Vec::new(),
                disks: Vec::new(),
                damaged_disks: Vec::new(),
                warnings: Vec::new(),
                unmet: Vec::new(),
                rescue: None,
                routes,
                has_run: false,
                was_contacted: false,
            }),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
    /// Returns the node spec. A node that booted without one is named `unnamed` and has no agent.
    pub fn spec(&self) -> &NodeSpec {
        &self.0.spec
    }
    pub fn certificate(&self) -> &Certificate {
        &self.0.certificate
    }
    pub fn wipe(&self) -> &Wipe {
        &self.0.wipe
    }
    pub fn reaper(&self) -> &Reaper {
        &self.0.reaper
    }
    /// Returns the log directory. It holds `node.log` and each `<service>.log`, which rotates to `<service>.log.1`.
    pub fn log_dir(&self) -> &std::path::Path {
        &self.0.log_dir
    }
    /// Returns when init started.
    pub fn started(&self) -> Instant {
        self.0.started
    }
    /// Records that all services are ready. Returns `true` only the first time.
    pub fn first_running(&self) -> bool {
        !std::mem::replace(&mut self.state().has_run, true)
    }
    /// Records that an authenticated client has contacted the agent.
    pub fn mark_contacted(&self) {
        self.state().was_contacted = true;
    }
    /// Returns whether an authenticated client has contacted the agent. Always true for a node without an agent.
    pub fn was_contacted(&self) -> bool {
        self.state().was_contacted || self.0.spec.agent.is_none()
    }
    /// Returns the time since init started, in milliseconds.
    pub fn uptime_ms(&self) -> u64 {
        self.0.started.elapsed().as_millis() as u64
    }
    /// Records an event in the timeline, on the console and in `node.log`.
    pub fn event(&self, kind: EventKind, event: impl Into<String>) {
        let event = TimelineEvent { at_ms: self.uptime_ms(), kind, event: event.into() };
        print_console(format_args!("[{:>6} ms] {}", event.at_ms, event.event));
        self.0.log.line(event.event.as_bytes());
        self.state().push_event(event);
    }
    /// Adds a line to `node.log` only, for events that can be too many for the timeline.
    pub fn log(&self, line: &str) {
        self.0.log.line(line.as_bytes());
    }
    /// Records an event from the first boot stage, which has already printed it.
    pub fn replay_event(&self, event: TimelineEvent) {
        self.0.log.line(format!("[{} ms] {}", event.at_ms, event.event).as_bytes());
        self.state().push_event(event);
    }
    /// Records a warning from the first boot stage, which has already printed it.
    pub fn replay_warning(&self, warning: String) {
        self.0.log.line(format!("warning: {warning}").as_bytes());
        self.state().warnings.push(warning);
    }
    /// Records a warning in the status, on the console and in `node.log`. Duplicates are ignored.
    pub fn warn(&self, warning: impl Into<String>) {
        self.add_warning(warning.into(), |state| &mut state.warnings);
    }
    /// Records a warning that a requested setting is not in effect. Such warnings also appear in the cluster's status.
    pub fn warn_unmet(&self, warning: impl Into<String>) {
        self.add_warning(warning.into(), |state| &mut state.unmet);
    }
    /// Removes a warning that no longer applies.
    pub fn clear_warning(&self, warning: &str) {
        let mut state = self.state();
        state.warnings.retain(|known| known != warning);
        state.unmet.retain(|known| known != warning);
    }
    fn add_warning(&self, warning: String, list: fn(&mut State) -> &mut Vec<String>) {
        let mut state = self.state();
        let list = list(&mut state);
        if list.contains(&warning) || list.len() >= MAX_WARNINGS {
            return;
        }
        print_console(format_args!("warning: {warning}"));
        self.0.log.line(format!("warning: {warning}").as_bytes());
        list.push(warning);
    }
    /// Sets the phase. `Stopping` is final, and `Rescue` can only change to `Stopping`.
    pub fn set_phase(&self, phase: NodePhase) {
        let mut state = self.state();
        if state.phase != NodePhase::Stopping
            && (state.phase != NodePhase::Rescue || phase == NodePhase::Stopping)
        {
            state.phase = phase;
        }
    }
    /// Enters rescue mode because the boot failed.
    pub fn enter_rescue(&self, reason: impl Into<String>) {
        let reason = reason.into();
        self.event(EventKind::Rescue, format!("rescue: {reason}"));
        let mut state = self.state();
        state.phase = NodePhase::Rescue;
        state.rescue.get_or_insert(reason);
    }
    /// Adds or replaces a service's status.
    pub fn set_service(&self, service: ServiceStatus) {
        let mut state = self.state();
        match state.services.iter_mut().find(|s| s.name == service.name) {
            Some(s) => *s = service,
            None => state.services.push(service),
        }
    }
    /// Returns a service's status, even if it has stopped.
    pub fn service(&self, name: &str) -> Option<ServiceStatus> {
        self.state().services.iter().find(|s| s.name == name).cloned()
    }
    /// Prevents or allows the restart of a service.
    pub fn hold_service(&self, name: &str, is_held: bool) {
        self.0
            .held
            .send_if_modified(|held| if is_held { held.insert(name.to_owned()) } else { held.remove(name) });
    }
    /// Announces that a fault ends the current run of a service.
    pub fn interrupt_service(&self, name: &str, interruption: Interruption) {
        self.0.interruptions.send_modify(|all| _ = all.insert(name.to_owned(), interruption));
    }
    /// Returns and forgets the announcement of [`Self::interrupt_service`].
    pub fn take_interruption(&self, name: &str) -> Option<Interruption> {
        let mut taken = None;
        self.0.interruptions.send_modify(|all| taken = all.remove(name));
        taken
    }
    /// Resolves once a fault asks for a service's restart.
    pub async fn restart_requested(&self, name: &str) {
        let mut interruptions = self.0.interruptions.subscribe();
        let _ = interruptions.wait_for(|all| all.get(name) == Some(&Interruption::Restart)).await;
    }
    pub fn traps(&self) -> &Traps {
        &self.0.traps
    }
    /// Resolves once a service may restart.
    pub async fn service_released(&self, name: &str) {
        let _ = self.0.held.subscribe().wait_for(|held| !held.contains(name)).await;
    }
    /// Returns the topology's routes that are in effect.
    pub fn routes(&self) -> Vec<SharedRoute> {
        self.state().routes.clone()
    }
    pub fn set_routes(&self, routes: Vec<SharedRoute>) {
        self.state().routes = routes;
    }
    /// Records the outcome of a disk rule.
    pub fn add_disk(&self, disk: DiskStatus) {
        self.state().disks.push(disk);
    }
    /// Records that a disk needs repair, and warns about it.
    pub fn add_damage(&self, disk: DamagedDisk) {
        self.warn_unmet(disk.to_string());
        self.state().damaged_disks.push(disk);
    }
    /// Undoes [`Self::add_damage`].
    pub fn clear_damage(&self, disk: &DamagedDisk) {
        self.clear_warning(&disk.to_string());
        self.state().damaged_disks.retain(|known| known != disk);
    }
    /// Requests that the node stop. Only the first request takes effect.
    pub fn request_stop(&self, stop: Stop) {
        if !self.0.stop.send_if_modified(|s| s.is_none() && s.replace(stop).is_none()) {
            self.0.wipe.release();
        }
    }
    /// Requests a shutdown that wipes the server's disks. `timeout` is the time for the services to stop.
    pub fn request_wipe(&self, request: &WipeRequest, timeout: Duration) -> Result<(), Refusal> {
        if self.0.wipe.request(request, self.0.stop.borrow().is_some())? {
            self.event(EventKind::Stop, format!("wiping {}", request.disks.join(", ")));
            self.request_stop(Stop::Shutdown(timeout));
        }
        Ok(())
    }
    /// Resolves once a stop has been requested.
    pub async fn stop_requested(&self) -> Stop {
        let mut receiver = self.0.stop.subscribe();
        loop {
            if let Some(stop) = *receiver.borrow_and_update() {
                return stop;
            }
            if receiver.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
    /// Asks a stopping node to wait briefly before it kills its remaining processes and halts.
    pub fn delay_halt(&self) -> HaltDelay {
        HaltDelay { _receiver: self.0.halt_delays.subscribe() }
    }
    /// Resolves once no [`HaltDelay`] exists.
    pub async fn halt_allowed(&self) {
        self.0.halt_delays.closed().await;
    }
    /// Returns the status for `GET /v1/status`. The caller fills in `engine`, `addresses` and `network_drift`.
    pub fn status(&self) -> NodeStatus {
        let state = self.state();
        NodeStatus {
            name: self.0.spec.name.clone(),
            cluster: self.0.spec.cluster.to_string(),
            phase: state.phase,
            boot_id: self.0.boot_id.clone(),
            uptime_ms: self.uptime_ms(),
            timeline: state.timeline.iter().cloned().collect(),
            services: state.services.clone(),
            disks: state.disks.clone(),
            damaged_disks: state.damaged_disks.clone(),
            warnings: state.warnings.clone(),
            unmet: state.unmet.clone(),
            rescue: state.rescue.clone(),
            engine: None,
            addresses: Vec::new(),
            routes: Some(state.routes.clone()),
            network_drift: Vec::new(),
            certificate: self.0.certificate.status(),
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            agent_rss_bytes: resident_bytes().unwrap_or(0),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}

/// Writes a line to the console. Unlike `eprintln!`, it does not panic if the console is closed.
pub fn print_console(line: std::fmt::Arguments<'_>) {
    use std::io::Write;
    let _ = std::io::stderr().write_all(format!("stead-node: {line}\n").as_bytes());
}

/// Returns this process's resident memory, from the second field of /proc/self/statm; see proc(5).
fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    Some(statm.split_whitespace().nth(1)?.parse::<u64>().ok()? * rustix::param::page_size() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_timeline_keeps_the_newest_events() {
        let spec = serde_json::from_str(r#"{"schema":1,"cluster":"c","name":"n1"}"#).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let reaper = Reaper::start(false).unwrap();
        let handle = Handle::new(spec, Instant::now(), "b".into(), dir.path().to_owned(), reaper);
        let event = |kind, text: String| TimelineEvent { at_ms: 0, kind, event: text };
        handle.replay_event(event(EventKind::Boot, "init began".into()));
        for n in 0..MAX_TIMELINE + 2 {
            handle.replay_event(event(EventKind::ServiceStarted, format!("start {n}")));
        }
        handle.event(EventKind::ServiceStarted, format!("start {}", MAX_TIMELINE + 2));
        let timeline = handle.status().timeline;
        assert_eq!(timeline.len(), MAX_TIMELINE);
        assert_eq!(timeline[0].event, "start 3");
        assert_eq!(timeline[MAX_TIMELINE - 1].event, format!("start {}", MAX_TIMELINE + 2));
        assert!(timeline.iter().all(|e| e.kind == EventKind::ServiceStarted));
    }
}
