//! Starts, restarts and stops the node's services.
//!
//! ```text
//!            dependencies ready          ready check holds
//!  Waiting ───────────────────> Starting ────────────────> Ready
//!     ^                            │ exits                   │ exits
//!     │                            v                         v
//!     │            pause       ┌─────────── restart policy ───────────┐
//!     └─(again: Starting)──── Backoff                 Done (exit 0) / Failed
//!                          on stop, from anywhere: Stopped
//! ```
//! Each service has its own task. It starts once every service in its `after` list has been ready, and stops after all
//! services that depend on it. A failing service never stops the node.

pub mod assertions;
mod ready;

use crate::{
    handle::{Handle, Interruption},
    sys::{
        cgroups::{Group, Tree},
        command::{KILL_GRACE, base_command, wait_with_timeout},
        log::Log,
        oom,
        reaper::{Exit, Running},
    },
};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit, setsid};
use std::{
    collections::HashMap,
    io,
    os::unix::process::CommandExt,
    process::Command,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use stead_os::cgroup::CgroupHandles;
use stead_spec::{
    agent::{CANNOT_START, EventKind, NodePhase, OUT_OF_MEMORY, ServiceState, ServiceStatus},
    faults::Watch,
    recipe::{Onboot, Restart, Service},
};
use tokio::sync::{broadcast, watch};

/// Initial delay before a service is restarted.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum restart delay.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum restart delay of an engine's components, and of a program that cannot start. It is short, so that `stead up`
/// soon sees whether the cause has been fixed.
const MAX_SHORT_BACKOFF: Duration = Duration::from_secs(5);
/// Number of exits that a slow subscriber can fall behind.
const EXIT_QUEUE: usize = 32;
/// A run of at least this length resets the restart delay.
const BACKOFF_RESET: Duration = Duration::from_secs(60);
/// Default number of seconds between the stop signal and SIGKILL.
const STOP_TIMEOUT_S: u32 = 20;
/// Default timeout of an onboot command, in seconds.
const ONBOOT_TIMEOUT_S: u32 = 60;

/// Returns the next restart delay, given the previous delay and how long the service ran.
pub fn next_backoff(last: Option<Duration>, ran: Duration) -> Duration {
    match last {
        Some(last) if ran < BACKOFF_RESET => (last * 2).min(MAX_BACKOFF),
        _ => INITIAL_BACKOFF,
    }
}

/// Parses a signal name, with or without the `SIG` prefix.
pub fn parse_signal(name: &str) -> Option<Signal> {
    let name = name.strip_prefix("SIG").unwrap_or(name);
    let known = [
        ("TERM", Signal::TERM),
        ("INT", Signal::INT),
        ("QUIT", Signal::QUIT),
        ("HUP", Signal::HUP),
        ("KILL", Signal::KILL),
        ("USR1", Signal::USR1),
        ("USR2", Signal::USR2),
        ("PWR", Signal::POWER),
        ("WINCH", Signal::WINCH),
        ("CONT", Signal::CONT),
    ];
    known.iter().find(|(n, _)| *n == name).map(|(_, s)| *s)
}

/// Returns whether the policy restarts a service after this exit. `None` means that it failed to start.
pub fn should_restart(policy: Restart, exit: Option<Exit>) -> bool {
    match policy {
        Restart::Always => true,
        Restart::OnFailure => exit.is_none_or(|e| !e.success()),
        Restart::Never => false,
    }
}

/// Makes the command start in a new session, in the given cgroups, with an optional open file limit.
fn isolate(command: &mut Command, cgroups: CgroupHandles, nofile: Option<u64>) {
    // SAFETY: the closure only calls write(2) on already open descriptors, getrlimit(2), setrlimit(2) and setsid(2).
    // All are async-signal-safe, nothing allocates, and errors are plain errno values.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(move || {
            setsid()?;
            cgroups.enter()?;
            if let Some(limit) = nofile {
                // Raising the hard limit requires CAP_SYS_RESOURCE, which a node in a container may lack. Fall back to
                // the current hard limit.
                if setrlimit(Resource::Nofile, Rlimit { current: Some(limit), maximum: Some(limit) }).is_err()
                {
                    let hard = getrlimit(Resource::Nofile).maximum;
                    setrlimit(Resource::Nofile, Rlimit { current: hard, maximum: hard })?;
                }
            }
            Ok(())
        });
    }
}

/// Redirects a command's stdout and stderr to a log.
fn redirect_to_log(
    command: &mut Command,
    log: &Log,
    observe: impl Fn(&[u8]) + Send + 'static,
) -> io::Result<()> {
    let writer = log.pipe(observe)?;
    command.stdout(writer.try_clone()?).stderr(writer);
    Ok(())
}

/// Explains why a program could not be started.
fn start_failure(program: &str, error: &io::Error) -> String {
    let reason = match error.kind() {
        io::ErrorKind::NotFound if stead_os::command::find(program).is_some() => {
            format!("the interpreter of {program} was not found")
        }
        io::ErrorKind::NotFound => format!("{program} was not found"),
        io::ErrorKind::PermissionDenied => format!("{program} is not executable"),
        _ => format!("{program}: {error}"),
    };
    format!("{CANNOT_START}: {reason}")
}

/// Runs the onboot commands in order. A failure is recorded as a warning and does not stop the rest.
pub async fn run_onboot(steps: &[Onboot], handle: &Handle, tree: &Tree) {
    for step in steps {
        let log = Log::new(
            handle.log_dir().join(format!("onboot-{}.log", file_name(&step.name))),
            handle.started(),
        );
        let timeout = Duration::from_secs(u64::from(step.timeout_s.unwrap_or(ONBOOT_TIMEOUT_S)));
        let mut command = base_command(&step.command, &step.environment);
        let group = tree.group("onboot").unwrap_or_default();
        isolate(&mut command, group.entrance(), None);
        let outcome = match redirect_to_log(&mut command, &log, |_| ())
            .and_then(|()| handle.reaper().spawn(&mut command))
        {
            Ok(running) => {
                drop(command);
                match wait_with_timeout(running, timeout).await {
                    Some(exit) if exit.success() => Ok(()),
                    Some(exit) => Err(exit.to_string()),
                    None => Err(format!("timed out after {} s", timeout.as_secs())),
                }
            }
            Err(e) => Err(start_failure(step.command.first().map_or("", String::as_str), &e)),
        };
        log.catch_up();
        match outcome {
            Ok(()) => handle.event(EventKind::OnbootDone, format!("onboot {} done", step.name)),
            Err(reason) => handle.warn_unmet(format!("onboot {} failed: {reason}", step.name)),
        }
    }
}

/// Converts an onboot step's name, which may contain any character, to a safe file name.
fn file_name(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' }).collect()
}

/// A service's start and stop progress, which other services wait for.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    /// The service has been ready at least once, or has exited successfully.
    ready: bool,
    /// The service has stopped and will not be restarted.
    stopped: bool,
}

/// An unrequested exit of an engine's component. Times are on the clock of [`Handle::uptime_ms`].
#[derive(Debug, Clone)]
pub struct ServiceExit {
    pub name: String,
    /// As in [`ServiceStatus::last_exit`].
    pub status: String,
    pub started_ms: u64,
    pub ended_ms: u64,
}

/// The service supervisor. Clones share the same services.
#[derive(Debug, Clone)]
pub struct Supervisor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    handle: Handle,
    tree: Tree,
    states: Mutex<HashMap<String, (ServiceState, u32)>>,
    entries: Mutex<Entries>,
    exits: broadcast::Sender<ServiceExit>,
    stop_delays: watch::Sender<()>,
}

/// Keeps [`Supervisor::stop`] from stopping any service until it is dropped.
#[derive(Debug)]
pub struct StopDelay {
    _receiver: watch::Receiver<()>,
}

/// The services that have a running task.
#[derive(Debug, Default)]
struct Entries {
    all: Vec<Entry>,
    /// The deadline of the node's shutdown, set when the shutdown begins. Services added after that do not start.
    stopping: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    name: String,
    after: Vec<String>,
    stop: watch::Sender<Option<Instant>>,
    progress: watch::Receiver<Progress>,
}

impl Supervisor {
    /// Starts services in dependency order. They must have passed [`stead_spec::recipe::SystemSpec::check`], which
    /// rules out unknown dependencies and cycles.
    pub fn start(services: Vec<Service>, handle: &Handle, tree: &Tree) -> Self {
        let supervisor = Self(Arc::new(Shared {
            handle: handle.clone(),
            tree: tree.clone(),
            states: Mutex::default(),
            entries: Mutex::default(),
            exits: broadcast::Sender::new(EXIT_QUEUE),
            stop_delays: watch::Sender::new(()),
        }));
        supervisor.spawn(services, false);
        supervisor.0.update_phase();
        supervisor
    }

    /// Starts an engine's components, which may depend on existing services. A name can be reused after
    /// [`Self::stop_some`].
    pub fn add(&self, services: Vec<Service>) {
        self.spawn(services, true);
    }

    /// Subscribes to the exits of the services that were started with [`Self::add`].
    pub fn component_exits(&self) -> broadcast::Receiver<ServiceExit> {
        self.0.exits.subscribe()
    }

    fn spawn(&self, services: Vec<Service>, is_component: bool) {
        let shared = &self.0;
        {
            let mut states = shared.states.lock().unwrap_or_else(PoisonError::into_inner);
            states.extend(services.iter().map(|s| (s.name.clone(), (ServiceState::Waiting, 0))));
        }
        let mut entries = shared.entries();
        let stopping = entries.stopping;
        let mut tasks = Vec::with_capacity(services.len());
        for service in services {
            let (stop, stop_request) = watch::channel(stopping);
            let (progress, seen) = watch::channel(Progress::default());
            let (name, after) = (service.name.clone(), service.after.clone());
            entries.all.push(Entry { name, after, stop, progress: seen });
            tasks.push((service, progress, stop_request));
        }
        for (service, progress, stop) in tasks {
            let path = shared.handle.log_dir().join(format!("{}.log", service.name));
            let task = Task {
                log: Log::new(path, shared.handle.started()),
                status: ServiceStatus {
                    name: service.name.clone(),
                    state: ServiceState::Waiting,
                    since_ms: shared.handle.uptime_ms(),
                    checked: false,
                    pid: None,
                    restarts: 0,
                    last_exit: None,
                    check_error: None,
                },
                dependencies: service.after.iter().filter_map(|name| entries.progress_of(name)).collect(),
                service,
                is_component,
                shared: Arc::clone(shared),
                progress,
                stop,
            };
            tokio::spawn(task.run());
        }
    }

    /// Keeps the services running during a shutdown, for an engine that needs them to stop its workloads.
    pub fn delay_stop(&self) -> StopDelay {
        StopDelay { _receiver: self.0.stop_delays.subscribe() }
    }

    /// Stops all services in reverse dependency order and waits for them. Any still running at `deadline` are killed.
    pub async fn stop(&self, deadline: Instant) {
        self.0.entries().stopping = Some(deadline);
        let _ = tokio::time::timeout_at(deadline.into(), self.0.stop_delays.closed()).await;
        let progress = self.0.entries().stop(deadline, |_| true);
        all_stopped(progress, deadline).await;
    }

    /// Like [`Self::stop`], but only stops the named services.
    pub async fn stop_some(&self, names: &[&str], deadline: Instant) {
        let selected = |name: &str| names.contains(&name);
        let progress = self.0.entries().stop(deadline, selected);
        all_stopped(progress, deadline).await;
        self.0.entries().all.retain(|e| !selected(&e.name));
    }
}

async fn all_stopped(progress: Vec<watch::Receiver<Progress>>, deadline: Instant) {
    let all = async {
        for mut progress in progress {
            // An error means that the task has exited, so the service has stopped.
            let _ = progress.wait_for(|p| p.stopped).await;
        }
    };
    let _ = tokio::time::timeout_at((deadline + KILL_GRACE * 2).into(), all).await;
}

impl Entries {
    fn progress_of(&self, name: &str) -> Option<watch::Receiver<Progress>> {
        self.all.iter().find(|e| e.name == name).map(|e| e.progress.clone())
    }
    fn stop(&self, deadline: Instant, which: impl Fn(&str) -> bool) -> Vec<watch::Receiver<Progress>> {
        let selected = self.all.iter().filter(|e| which(&e.name));
        selected
            .map(|e| {
                e.stop.send_replace(Some(deadline));
                e.progress.clone()
            })
            .collect()
    }
    /// Returns the services that depend on `name` and are also being stopped. They must stop before `name` does.
    fn stopping_before(&self, name: &str) -> Vec<watch::Receiver<Progress>> {
        let dependents = self.all.iter().filter(|e| e.after.iter().any(|a| a == name));
        dependents.filter(|e| e.stop.borrow().is_some()).map(|e| e.progress.clone()).collect()
    }
}

impl Shared {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish(&self, status: &ServiceStatus) {
        self.handle.set_service(status.clone());
        self.states
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(status.name.clone(), (status.state, status.restarts));
        self.update_phase();
    }

    fn update_phase(&self) {
        let phase = {
            let states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
            phase_of(states.values().copied())
        };
        if phase == NodePhase::Running && self.handle.first_running() {
            self.handle.event(EventKind::Running, "running");
        }
        self.handle.set_phase(phase);
    }
}

/// Derives the node's phase from its services' states and restart counts.
fn phase_of(states: impl Iterator<Item = (ServiceState, u32)>) -> NodePhase {
    let mut phase = NodePhase::Running;
    for (state, restarts) in states {
        match state {
            ServiceState::Ready | ServiceState::Done | ServiceState::Stopped => {}
            ServiceState::Failed | ServiceState::Backoff => return NodePhase::Degraded,
            ServiceState::Starting if restarts > 0 => return NodePhase::Degraded,
            ServiceState::Waiting | ServiceState::Starting => phase = NodePhase::Starting,
        }
    }
    phase
}

struct Task {
    service: Service,
    /// Whether the engine added the service.
    is_component: bool,
    shared: Arc<Shared>,
    log: Log,
    status: ServiceStatus,
    progress: watch::Sender<Progress>,
    dependencies: Vec<watch::Receiver<Progress>>,
    stop: watch::Receiver<Option<Instant>>,
}

/// How one run of a service ended.
enum RunOutcome {
    /// The service exited on its own, or failed to start if the status is `None`.
    Exited(Option<Exit>, String),
    /// The service must stop by this deadline.
    Stopping(Option<Running>, Group, Instant),
}

impl Task {
    async fn run(mut self) {
        self.set_state(ServiceState::Waiting, None);
        if let Some(deadline) = self.wait_for_dependencies().await {
            return self.shut_down(None, Group::default(), deadline).await;
        }
        let mut backoff = None;
        loop {
            let (start, started_ms) = (Instant::now(), self.shared.handle.uptime_ms());
            let oom_kills = oom::kills(&self.cgroup());
            let (exit, mut reason) = match self.run_once().await {
                RunOutcome::Stopping(running, group, deadline) => {
                    return self.shut_down(running, group, deadline).await;
                }
                RunOutcome::Exited(exit, reason) => (exit, reason),
            };
            let interruption = self.shared.handle.take_interruption(&self.service.name);
            // A shell reports the SIGKILL of its child as 137.
            let is_killed = matches!(reason.as_str(), "signal 9" | "exit 137");
            if is_killed && interruption.is_none() && oom::kills(&self.cgroup()) > oom_kills {
                reason += OUT_OF_MEMORY;
            }
            self.status.last_exit = Some(reason.clone());
            if interruption != Some(Interruption::Restart) && !should_restart(self.service.restart, exit) {
                let succeeded = exit.is_some_and(Exit::success);
                self.event(EventKind::ServiceEnded, &format!("exited: {reason}"));
                self.set_state(if succeeded { ServiceState::Done } else { ServiceState::Failed }, None);
                if succeeded {
                    self.progress.send_modify(|p| p.ready = true);
                }
                let deadline = stop_requested(&mut self.stop).await;
                return self.shut_down(None, Group::default(), deadline).await;
            }
            // Frequent faults must not keep a healthy service down for longer and longer.
            let mut wait = next_backoff(backoff.filter(|_| interruption.is_none()), start.elapsed());
            if self.is_component || exit.is_none() {
                wait = wait.min(MAX_SHORT_BACKOFF);
            }
            if self.is_component {
                let (name, ended_ms) = (self.service.name.clone(), self.shared.handle.uptime_ms());
                let _ = self.shared.exits.send(ServiceExit {
                    name,
                    status: reason.clone(),
                    started_ms,
                    ended_ms,
                });
            }
            backoff = Some(wait);
            let delay_ms = wait.as_millis();
            self.log.line(format!("stead-node: {reason}; restarting in {delay_ms} ms").as_bytes());
            self.event(EventKind::ServiceEnded, &format!("exited: {reason}"));
            self.set_state(ServiceState::Backoff, None);
            let may_restart = async {
                tokio::time::sleep(wait).await;
                self.shared.handle.service_released(&self.service.name).await;
            };
            tokio::select! {
                () = may_restart => {}
                deadline = stop_requested(&mut self.stop) => {
                    return self.shut_down(None, Group::default(), deadline).await;
                }
            }
            self.status.restarts = self.status.restarts.saturating_add(1);
        }
    }

    /// Waits until all dependencies are ready. If a stop is requested in the meantime, returns its deadline.
    async fn wait_for_dependencies(&mut self) -> Option<Instant> {
        let needs = &mut self.dependencies;
        let ready = async {
            for need in needs {
                if need.wait_for(|p| p.ready).await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            biased;
            deadline = stop_requested(&mut self.stop) => Some(deadline),
            () = ready => None,
        }
    }

    fn spawn(&self) -> io::Result<(Running, Group)> {
        let name = self.cgroup();
        let group = match self.shared.tree.group(&name) {
            Ok(group) => group,
            Err(e) => {
                self.shared.handle.warn(format!("service {}: {}", self.service.name, stead_os::chain(&e)));
                Group::default()
            }
        };
        let mut command = base_command(&self.service.command, &self.service.environment);
        isolate(&mut command, group.entrance(), self.service.nofile);
        let (handle, name) = (&self.shared.handle, &self.service.name);
        let (traps, service) = (handle.traps().clone(), name.clone());
        redirect_to_log(&mut command, &self.log, move |line| traps.observe_line(&service, line))?;
        if handle.spec().watch.assertions {
            command.env(Watch::ASSERTIONS_VARIABLE, assertions::new_file(name)?);
        }
        if handle.spec().watch.has_calls_of(name) {
            match handle.traps().watch(name, || handle.reaper().spawn(&mut command)) {
                Ok(running) => return Ok((running?, group)),
                Err(e) => handle.warn_unmet(format!("{} {name}: {e}", Watch::FAILURE)),
            }
        }
        Ok((handle.reaper().spawn(&mut command)?, group))
    }

    async fn run_once(&mut self) -> RunOutcome {
        // A fault that came while the service was down is not about this run.
        self.shared.handle.take_interruption(&self.service.name);
        let (mut running, group) = match self.spawn() {
            Ok(started) => started,
            Err(e) => {
                let reason = start_failure(&self.service.command[0], &e);
                self.log.line(format!("stead-node: {reason}").as_bytes());
                return RunOutcome::Exited(None, reason);
            }
        };
        let pid = Some(running.pid.as_raw_nonzero().get().unsigned_abs());
        self.event(EventKind::ServiceStarted, "started");
        self.set_state(ServiceState::Starting, pid);
        if let Some(readiness) = &self.service.ready {
            tokio::select! {
                biased;
                exit = &mut running.exit => return self.on_exit(exit.ok(), &group),
                deadline = stop_requested(&mut self.stop) => return RunOutcome::Stopping(Some(running), group, deadline),
                () = self.shared.handle.restart_requested(&self.service.name) => return self.restart(running, &group).await,
                () = ready::wait(&self.service, readiness, &self.shared.handle) => {}
            }
        }
        if self.service.ready.is_some() {
            self.status.checked = true;
            self.event(EventKind::ServiceReady, "ready");
        }
        self.set_state(ServiceState::Ready, pid);
        self.progress.send_modify(|p| p.ready = true);
        tokio::select! {
            biased;
            exit = &mut running.exit => self.on_exit(exit.ok(), &group),
            deadline = stop_requested(&mut self.stop) => RunOutcome::Stopping(Some(running), group, deadline),
            () = self.shared.handle.restart_requested(&self.service.name) => self.restart(running, &group).await,
        }
    }

    fn cgroup(&self) -> String {
        self.service.cgroup.clone().unwrap_or_else(|| format!("services/{}", self.service.name))
    }

    async fn restart(&self, running: Running, group: &Group) -> RunOutcome {
        let exit = self.terminate(running, group, self.stop_timeout()).await;
        self.on_exit(exit, group)
    }

    fn stop_timeout(&self) -> Duration {
        Duration::from_secs(u64::from(self.service.stop_timeout_s.unwrap_or(STOP_TIMEOUT_S)))
    }

    /// Sends the stop signal, and kills the main process after `timeout`.
    async fn terminate(&self, mut running: Running, group: &Group, timeout: Duration) -> Option<Exit> {
        let name = self.service.stop_signal.as_deref().unwrap_or("TERM");
        self.signal(running.pid, group, parse_signal(name).unwrap_or(Signal::TERM));
        if let Ok(exit) = tokio::time::timeout(timeout, &mut running.exit).await {
            return exit.ok();
        }
        self.log.line(b"stead-node: did not stop in time; killed");
        let _ = kill_process(running.pid, Signal::KILL);
        tokio::time::timeout(KILL_GRACE, &mut running.exit).await.ok()?.ok()
    }

    /// Kills the processes left by an exited service, which could block its next run.
    fn on_exit(&self, exit: Option<Exit>, group: &Group) -> RunOutcome {
        if !self.service.stop_main_only {
            group.kill();
        }
        self.log.catch_up();
        RunOutcome::Exited(exit, exit.map_or_else(|| "lost".to_owned(), |e| e.to_string()))
    }

    /// Stops the service's process, if any, after its dependents have stopped.
    async fn shut_down(mut self, running: Option<Running>, group: Group, deadline: Instant) {
        let dependents = self.shared.entries().stopping_before(&self.service.name);
        let all = async {
            for mut dependent in dependents {
                let _ = dependent.wait_for(|p| p.stopped).await;
            }
        };
        let _ = tokio::time::timeout_at(deadline.into(), all).await;
        if let Some(running) = running {
            let timeout = self.stop_timeout().min(deadline.saturating_duration_since(Instant::now()));
            let exit = self.terminate(running, &group, timeout).await;
            if !self.service.stop_main_only {
                group.kill();
            }
            self.status.last_exit = exit.map(|e| e.to_string());
            self.event(EventKind::ServiceStopped, "stopped");
        }
        if !matches!(self.status.state, ServiceState::Done | ServiceState::Failed) {
            self.set_state(ServiceState::Stopped, None);
        }
        self.progress.send_modify(|p| p.stopped = true);
    }

    fn signal(&self, main: Pid, group: &Group, signal: Signal) {
        let _ = kill_process(main, signal);
        // A container's main process stops its children itself.
        if !self.service.stop_main_only && self.shared.handle.spec().container.is_none() {
            for pid in group.processes().into_iter().filter(|p| *p != main) {
                let _ = kill_process(pid, signal);
            }
        }
    }

    fn event(&self, kind: EventKind, what: &str) {
        self.shared.handle.event(kind, format!("service {} {what}", self.service.name));
    }

    /// Sets and publishes the state. Every call counts as a state change, so `since_ms` is updated too.
    fn set_state(&mut self, state: ServiceState, pid: Option<u32>) {
        // A passed readiness check only holds for the current run.
        self.status.checked &= state == ServiceState::Ready;
        self.status.state = state;
        self.status.since_ms = self.shared.handle.uptime_ms();
        self.status.pid = pid;
        self.shared.publish(&self.status);
    }
}

/// Resolves with the deadline once a stop is requested.
async fn stop_requested(stop: &mut watch::Receiver<Option<Instant>>) -> Instant {
    loop {
        if let Some(deadline) = *stop.borrow_and_update() {
            return deadline;
        }
        if stop.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests;
