//! The supervisor: one process per machine that starts it, monitors it, restarts it on reboot and cleans up after it.
//!
//! ```text
//!            prepare        boot              exit
//! starting ----------> . ----------> running ---.--> reboot: boot again
//!                      ^                |       |
//!                      '----------------|-------'--> power off or crash -------------.
//!                                       |                                            v
//!                                       | SIGTERM (graceful, then SIGKILL         stopping: resources are removed
//!                                       |   after stop_timeout_s),                   |
//!                                       | SIGQUIT (SIGKILL)                          v
//!                                       '-----------------------> stopping --> stopped (Ok) or failed (Err)
//! ```
//! The supervisor owns the machine's directory while it holds the lock. The machine's network has its own supervisor.

mod control;

pub use crate::{
    host::host_boot,
    markers::{disk_full_marker, suspend_lock},
};
pub use control::{
    cleanup, discard, discard_suspended_state, finish_stop, kill, kill_all, last_state, mark_stopping,
    observe, spawn, stop, stop_orphans, wait_for_scope_removal,
};
pub use stead_supervisor::{
    daemon::{directories_of, has_lost_files, orphans},
    scope::{CLUSTER_STOP_TIMEOUT, LogoutRisk, logout_risk},
};

use crate::{
    Machine, MachineError, MachinePhase, MachineState, backend,
    backend::Prepared,
    cgroup, console,
    console::Terminal,
    guest::{Exit, Guest},
};
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use stead_os::{PathContext, chain, note};
use stead_supervisor::{
    daemon, files,
    files::Durability,
    scope::{Role, Scope},
};
use tokio::signal::unix::{SignalKind, signal};

/// A machine that reboots before it has been up for this long is considered to be in a reboot loop. Each such reboot
/// doubles the delay before the next start.
const MIN_UPTIME: Duration = Duration::from_secs(5);
/// The maximum delay before restarting a machine that is in a reboot loop.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
/// How long to wait for a killed machine to exit. After that, it is assumed to be stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// Implements `stead machine supervise FILE`: supervises a machine until it powers off or is stopped, then removes its
/// resources whatever the outcome. If `tied` is set, the machine stops when the supervisor's parent process exits.
///
/// This function blocks. Call it from the process's main thread, outside any async runtime.
///
/// # Errors
/// Returns [`MachineError::AlreadyRunning`] if another supervisor holds the lock. Otherwise reports a failed start, a
/// crash or a failed cleanup.
pub fn run(mut spec: Machine, tied: bool) -> Result<(), MachineError> {
    crate::migrate::accelerator(&mut spec);
    let dir = &spec.dir;
    let ended = runtime(dir)?.block_on(supervise(&spec, tied));
    if tied && !daemon::has_starter() {
        // The command that started the machine is gone, so nothing else would remove its directory.
        fs::remove_dir_all(dir).at("remove", dir)?;
    }
    ended
}

fn runtime(dir: &Path) -> Result<tokio::runtime::Runtime, MachineError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.at("supervise the machine in", dir)?)
}

/// Returns the systemd scope to run in. A machine that is `tied` to a command stays in the unit of that command, unless
/// it needs cgroups of its own.
fn scope(spec: &Machine, tied: bool) -> Option<Scope> {
    let scope = cgroup::scope(&spec.cgroup());
    if spec.cluster.is_some() {
        return Some(scope);
    }
    let needs_cgroups = !spec.backend.has_kernel() || spec.extras.jail.is_some();
    let timeout = Duration::from_secs(spec.stop_timeout_s.into()) + control::TEARDOWN_TIMEOUT;
    (!tied || needs_cgroups).then(|| scope.with_stop_timeout(timeout))
}

/// The supervisor's state and the file through which other processes read it.
struct StateFile {
    path: PathBuf,
    state: MachineState,
}

impl StateFile {
    /// Writes the initial state, in which the machine has not started yet.
    fn open(dir: &Path) -> Result<Self, MachineError> {
        let state = MachineState {
            supervisor_pid: std::process::id() as i32,
            machine_pid: None,
            boots: 0,
            phase: MachinePhase::Starting,
            error: None,
            host_boot: host_boot(),
            absence: None,
        };
        let state_file = Self { path: dir.join("state.json"), state };
        state_file.write()?;
        Ok(state_file)
    }
    fn phase(&mut self, phase: MachinePhase) -> Result<(), MachineError> {
        self.state.phase = phase;
        self.write()
    }
    fn write(&self) -> Result<(), MachineError> {
        Ok(files::write_json(&self.path, &self.state, Durability::Volatile).at("write", &self.path)?)
    }
}

async fn supervise(spec: &Machine, tied: bool) -> Result<(), MachineError> {
    let dir = &spec.dir;
    let mut signals = StopSignals::listen().at("install signal handlers for", dir)?;
    let _lock = daemon::hold(dir, tied, scope(spec, tied).map(|scope| (scope, Role::Supervisor)))
        .at("lock", dir)?
        .ok_or_else(|| MachineError::AlreadyRunning(dir.to_owned()))?;
    let mut state_file = StateFile::open(dir)?;
    let ran = match backend::driver(spec.backend).prepare(spec, None) {
        Ok(mut machine) => boot_loop(spec, None, &mut *machine, &mut state_file, &mut signals).await,
        Err(e) => Err(e),
    };
    state_file.state.machine_pid = None;
    let recorded = state_file.phase(MachinePhase::Stopping);
    let removed = cleanup(std::slice::from_ref(spec)).map_err(MachineError::Teardown);
    let outcome = ran.and(removed).and(recorded);
    if let Err(e) = &outcome {
        state_file.state.error = Some(chain(e));
    }
    state_file.phase(if outcome.is_ok() { MachinePhase::Stopped } else { MachinePhase::Failed })?;
    outcome
}

/// Runs a machine in the foreground, and blocks until the machine powers off, panics or is stopped. The
/// machine's directory must exist and be private.
///
/// SIGTERM, SIGHUP and SIGINT stop the machine gracefully. SIGQUIT or a second SIGINT kills it.
///
/// # Errors
/// Reports a failed start or a crash, or [`MachineError::Panicked`] if the kernel panicked.
pub fn run_foreground(spec: &Machine, console: &Terminal) -> Result<(), MachineError> {
    runtime(&spec.dir)?.block_on(async {
        let mut signals = StopSignals::listen().at("install signal handlers for", &spec.dir)?;
        if let Some(scope) = scope(spec, true) {
            scope
                .enter_as_supervisor(Role::Supervisor, &spec.dir)
                .at("install signal handlers for", &spec.dir)?;
        }
        let mut state_file = StateFile::open(&spec.dir)?;
        let console_end = console.machine_end().map_err(MachineError::start(&spec.name))?;
        let mut machine = backend::driver(spec.backend).prepare(spec, Some(console_end))?;
        boot_loop(spec, Some(console), &mut *machine, &mut state_file, &mut signals).await
    })
}

/// The signals that stop a machine.
#[derive(Debug)]
pub struct StopSignals {
    terminate: tokio::signal::unix::Signal,
    hang_up: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    kill: tokio::signal::unix::Signal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopRequest {
    /// Shut down gracefully.
    Graceful,
    /// Shut down gracefully, or kill the machine if a shutdown is already in progress. Comes from Ctrl-C at a terminal.
    Interrupt,
    /// Kill the machine immediately.
    Kill,
}

impl StopSignals {
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
            interrupt: signal(SignalKind::interrupt())?,
            kill: signal(SignalKind::quit())?,
        })
    }
    pub async fn next(&mut self) -> StopRequest {
        tokio::select! {
            _ = self.terminate.recv() => StopRequest::Graceful,
            _ = self.hang_up.recv() => StopRequest::Graceful,
            _ = self.interrupt.recv() => StopRequest::Interrupt,
            _ = self.kill.recv() => StopRequest::Kill,
        }
    }
}

/// Boots the machine, and boots it again after each reboot, until it stops. `terminal` is the machine's console if it
/// runs in the foreground.
async fn boot_loop(
    spec: &Machine,
    terminal: Option<&Terminal>,
    machine: &mut dyn Prepared,
    state_file: &mut StateFile,
    signals: &mut StopSignals,
) -> Result<(), MachineError> {
    let (grace, mut pause) = (Duration::from_secs(spec.stop_timeout_s.into()), Duration::ZERO);
    loop {
        tokio::select! {
            () = machine.get_ready() => {}
            _ = signals.next() => return Ok(()),
        }
        let booted_at = Instant::now();
        let mut guest = machine.boot().await?;
        state_file.state.machine_pid = Some(guest.pid());
        state_file.state.boots += 1;
        state_file.phase(MachinePhase::Running)?;
        let mut absence = guest.absence();
        let exit = loop {
            tokio::select! {
                exit = guest.exit() => break exit,
                Ok(()) = absence.changed() => {
                    state_file.state.absence = absence.borrow_and_update().clone();
                    // Failing to write the state is no reason to stop the machine.
                    state_file.write().unwrap_or_else(|e| note(chain(&e)));
                }
                request = signals.next() => {
                    // Stop the machine even if its state cannot be written.
                    let recorded = state_file.phase(MachinePhase::Stopping);
                    state_file.state.error = stop_guest(grace, &mut *guest, request, signals).await;
                    return recorded;
                }
            }
        };
        (state_file.state.machine_pid, state_file.state.absence) = (None, None);
        match exit {
            Exit::PowerOff => return Ok(()),
            Exit::Crashed(reason) => {
                let console = console::tail(&spec.dir);
                return Err(MachineError::Crashed { name: spec.name.clone(), reason, console });
            }
            // A kernel panic shows up as a reboot.
            Exit::Reboot if terminal.is_some_and(Terminal::saw_panic) => {
                return Err(MachineError::Panicked { name: spec.name.clone() });
            }
            Exit::Reboot => state_file.phase(MachinePhase::Starting)?,
        }
        pause = match booted_at.elapsed() < MIN_UPTIME {
            true => (pause * 2).clamp(Duration::from_millis(100), MAX_RESTART_DELAY),
            false => Duration::ZERO,
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = signals.next() => return Ok(()),
        }
    }
}

/// Stops a running guest, which has `grace` to shut down cleanly. If a signal requests a kill before or during the
/// shutdown, the guest is killed immediately. Returns a message if the clean shutdown timed out.
async fn stop_guest(
    grace: Duration,
    guest: &mut dyn Guest,
    request: StopRequest,
    signals: &mut StopSignals,
) -> Option<String> {
    let mut late = None;
    if request != StopRequest::Kill {
        guest.request_shutdown();
        let deadline = tokio::time::sleep(grace);
        tokio::pin!(deadline);
        loop {
            tokio::select! {
                _ = guest.exit() => return None,
                () = &mut deadline => {
                    let reason = format!("the machine did not shut down within {} s and was killed", grace.as_secs());
                    note(&reason);
                    late = Some(reason);
                    break;
                }
                again = signals.next() => if again != StopRequest::Graceful { break },
            }
        }
    }
    guest.kill();
    let _ = tokio::time::timeout(KILL_TIMEOUT, guest.exit()).await;
    late
}
