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

pub use control::{
    announce_end, cleanup, cleanup_all, cleanup_alone, directories_of, discard_all, end_orphans, finish_end,
    forget, is_stopping, kill, kill_all, last_state, no_room, observe, orphans, spawn, spawn_alone, stop,
    suspending,
};

use crate::{
    MachineError, MachinePhase, MachineSpec, MachineState, TeardownError,
    backend::{self, Prepared},
    console::{self, Terminal},
    daemon,
    files::{self, Durability},
    guest::{Exit, Guest},
    vm::VmSpec,
};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};
use stead_os::{PathContext, chain, note};
use tokio::signal::unix::{SignalKind, signal};

/// A machine that reboots sooner than this is in a reboot loop, and the delay before its next start doubles.
const SHORT_LIFE: Duration = Duration::from_secs(5);
/// The maximum delay before restarting a machine that is in a reboot loop.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// A killed machine that has not exited after this long is stuck in the kernel.
const KILL_PATIENCE: Duration = Duration::from_secs(20);

/// Implements `stead machine supervise FILE`: supervises a machine until it powers off or is stopped, then removes its
/// resources whatever the outcome.
///
/// Blocks. Call it from the process's main thread, outside any runtime.
///
/// # Errors
/// Returns [`MachineError::AlreadyRunning`] if another supervisor holds the lock. Otherwise reports a failed start, a
/// crash or a failed cleanup.
pub fn run(mut spec: MachineSpec) -> Result<(), MachineError> {
    if spec.backend.has_kernel() && spec.accelerator.is_none() {
        // Specs from the first release left the choice of accelerator to the supervisor.
        spec.accelerator = backend::accelerator(spec.backend, &backend::observe(&spec.dir));
    }
    let spec = Arc::new(spec);
    let life = Life {
        name: spec.name.as_str(),
        dir: &spec.dir,
        grace: Duration::from_secs(u64::from(spec.stop_timeout_s)),
        console: None,
    };
    let prepare = || backend::driver(spec.backend).prepare(&spec);
    runtime(&spec.dir)?.block_on(supervise(&life, false, prepare, || cleanup(&spec)))
}

/// Like [`run`], but for a standalone machine. If `tied` is set, the machine stops when the process that started this
/// one exits.
pub fn run_alone(spec: &VmSpec, tied: bool) -> Result<(), MachineError> {
    let life = Life::alone(spec, None);
    let prepare = || backend::driver(spec.backend).prepare_alone(&spec.vm, None);
    let dir = &spec.vm.dir;
    let ended = runtime(dir)?.block_on(supervise(&life, tied, prepare, || cleanup_alone(spec)));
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

/// The supervisor's state and the file through which other processes read it.
struct Ledger {
    path: PathBuf,
    state: MachineState,
}

impl Ledger {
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
        let ledger = Self { path: dir.join("state.json"), state };
        ledger.write()?;
        Ok(ledger)
    }
    fn phase(&mut self, phase: MachinePhase) -> Result<(), MachineError> {
        self.state.phase = phase;
        self.write()
    }
    fn write(&self) -> Result<(), MachineError> {
        Ok(files::write_json(&self.path, &self.state, Durability::Volatile).at("write", &self.path)?)
    }
}

/// Returns the host's boot ID, which changes on every reboot.
pub fn host_boot() -> Option<String> {
    Some(fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

async fn supervise(
    life: &Life<'_>,
    tied: bool,
    prepare: impl FnOnce() -> Result<Box<dyn Prepared>, MachineError>,
    cleanup: impl FnOnce() -> Result<(), TeardownError>,
) -> Result<(), MachineError> {
    let dir = life.dir;
    let mut wishes = Wishes::listen().at("install signal handlers for", dir)?;
    let _lock =
        daemon::hold(dir, tied).at("lock", dir)?.ok_or_else(|| MachineError::AlreadyRuns(dir.to_owned()))?;
    let mut ledger = Ledger::open(dir)?;
    let lived = match prepare() {
        Ok(mut machine) => live(life, &mut *machine, &mut ledger, &mut wishes).await,
        Err(e) => Err(e),
    };
    ledger.state.machine_pid = None;
    let noted = ledger.phase(MachinePhase::Stopping);
    let removed = cleanup().map_err(MachineError::Teardown);
    let outcome = lived.and(removed).and(noted);
    if let Err(e) = &outcome {
        ledger.state.error = Some(chain(e));
    }
    ledger.phase(if outcome.is_ok() { MachinePhase::Stopped } else { MachinePhase::Failed })?;
    outcome
}

/// Runs a standalone machine in the foreground until it powers off, panics or is stopped. Blocks. Its directory must
/// exist and be private.
///
/// SIGTERM, SIGHUP and SIGINT stop the machine gracefully. SIGQUIT or a second SIGINT kills it.
///
/// # Errors
/// Reports a failed start or a crash, or [`MachineError::Panicked`] if the kernel panicked.
pub fn run_here(spec: &VmSpec, console: &Terminal) -> Result<(), MachineError> {
    let vm = &spec.vm;
    runtime(&vm.dir)?.block_on(async {
        let mut wishes = Wishes::listen().at("install signal handlers for", &vm.dir)?;
        let mut ledger = Ledger::open(&vm.dir)?;
        let plug = console.plug().map_err(MachineError::start(&vm.name))?;
        let mut machine = backend::driver(spec.backend).prepare_alone(vm, Some(plug))?;
        live(&Life::alone(spec, Some(console)), &mut *machine, &mut ledger, &mut wishes).await
    })
}

/// The settings that the supervisor's main loop needs.
struct Life<'a> {
    name: &'a str,
    dir: &'a Path,
    /// How long a graceful shutdown may take.
    grace: Duration,
    /// The terminal, if the machine runs in the foreground.
    console: Option<&'a Terminal>,
}

impl<'a> Life<'a> {
    fn alone(spec: &'a VmSpec, console: Option<&'a Terminal>) -> Self {
        let vm = &spec.vm;
        Self {
            name: &vm.name,
            dir: &vm.dir,
            grace: Duration::from_secs(u64::from(vm.stop_timeout_s)),
            console,
        }
    }
}

/// The signals that stop the supervisor.
struct Wishes {
    end: tokio::signal::unix::Signal,
    hang_up: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    kill: tokio::signal::unix::Signal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wish {
    /// Shut down gracefully.
    End,
    /// Shut down gracefully, or kill the machine if a shutdown is already in progress. Comes from Ctrl-C at a terminal.
    Interrupt,
    /// Kill the machine immediately.
    Kill,
}

impl Wishes {
    fn listen() -> io::Result<Self> {
        Ok(Self {
            end: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
            interrupt: signal(SignalKind::interrupt())?,
            kill: signal(SignalKind::quit())?,
        })
    }
    async fn next(&mut self) -> Wish {
        tokio::select! {
            _ = self.end.recv() => Wish::End,
            _ = self.hang_up.recv() => Wish::End,
            _ = self.interrupt.recv() => Wish::Interrupt,
            _ = self.kill.recv() => Wish::Kill,
        }
    }
}

async fn live(
    life: &Life<'_>,
    machine: &mut dyn Prepared,
    ledger: &mut Ledger,
    wishes: &mut Wishes,
) -> Result<(), MachineError> {
    let mut pause = Duration::ZERO;
    loop {
        tokio::select! {
            () = machine.get_ready() => {}
            _ = wishes.next() => return Ok(()),
        }
        let born = Instant::now();
        let mut guest = machine.boot().await?;
        ledger.state.machine_pid = Some(guest.pid());
        ledger.state.boots += 1;
        ledger.phase(MachinePhase::Running)?;
        let mut absence = guest.absence();
        let exit = loop {
            tokio::select! {
                exit = guest.exit() => break exit,
                Ok(()) = absence.changed() => {
                    ledger.state.absence = absence.borrow_and_update().clone();
                    // Failing to write the state is no reason to stop the machine.
                    ledger.write().unwrap_or_else(|e| note(chain(&e)));
                }
                wish = wishes.next() => {
                    // Stop the machine even if its state cannot be written.
                    let noted = ledger.phase(MachinePhase::Stopping);
                    ledger.state.error = end(life.grace, &mut *guest, wish, wishes).await;
                    return noted;
                }
            }
        };
        (ledger.state.machine_pid, ledger.state.absence) = (None, None);
        match exit {
            Exit::PowerOff => return Ok(()),
            Exit::Crashed(why) => {
                let console = console::tail(life.dir);
                return Err(MachineError::Crashed { name: life.name.to_owned(), why, console });
            }
            // A kernel panic shows up as a reboot.
            Exit::Reboot if life.console.is_some_and(Terminal::saw_panic) => {
                return Err(MachineError::Panicked { name: life.name.to_owned() });
            }
            Exit::Reboot => ledger.phase(MachinePhase::Starting)?,
        }
        pause = match born.elapsed() < SHORT_LIFE {
            true => (pause * 2).clamp(Duration::from_millis(100), LONGEST_PAUSE),
            false => Duration::ZERO,
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = wishes.next() => return Ok(()),
        }
    }
}

/// Stops a running guest: gracefully within `grace`, or immediately if a signal requests that before or during the
/// shutdown. Returns a message if the graceful shutdown timed out.
async fn end(grace: Duration, guest: &mut dyn Guest, wish: Wish, wishes: &mut Wishes) -> Option<String> {
    let mut late = None;
    if wish != Wish::Kill {
        guest.ask_to_end();
        let deadline = tokio::time::sleep(grace);
        tokio::pin!(deadline);
        loop {
            tokio::select! {
                _ = guest.exit() => return None,
                () = &mut deadline => {
                    let why = format!("the machine did not shut down within {} s and was killed", grace.as_secs());
                    note(&why);
                    late = Some(why);
                    break;
                }
                again = wishes.next() => if again != Wish::End { break },
            }
        }
    }
    guest.kill();
    let _ = tokio::time::timeout(KILL_PATIENCE, guest.exit()).await;
    late
}
