//! One process per machine: start it, watch it, start it again on reboot, take everything down with it.
//!
//! ```text
//!            prepare        boot              exit
//! starting ----------> . ----------> running ---.--> reboot: boot again
//!                      ^                |       |
//!                      '----------------|-------'--> power off, or anything else ----.
//!                                       |                                            v
//!                                       | SIGTERM (clean, then SIGKILL            stopping: all it made is removed
//!                                       |   after stop_timeout_s),                   |
//!                                       | SIGQUIT (SIGKILL)                          v
//!                                       '-----------------------> stopping --> stopped, Ok; or failed, Err
//! ```
//! Owns the machine's directory while its lock is held. Does not own the network the machine is on.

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

/// A machine that reboots sooner than this is in a loop; the pause before its next start doubles.
const SHORT_LIFE: Duration = Duration::from_secs(5);
/// The longest pause before a machine in a reboot loop starts again.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// A killed machine that is not gone within this never will be: it hangs in the kernel.
const KILL_PATIENCE: Duration = Duration::from_secs(20);

/// Body of `stead machine supervise FILE`: supervises the machine until it powers off or is stopped. Blocks; for the process's
/// first thread, outside of any runtime. Whatever the outcome, all it made is gone when this returns.
///
/// # Errors
/// [`MachineError::AlreadyRuns`] when another supervisor has it; otherwise what kept it from starting, how it crashed,
/// or what could not be removed.
pub fn run(mut spec: MachineSpec) -> Result<(), MachineError> {
    if spec.backend.has_kernel() && spec.accelerator.is_none() {
        // The first release left the choice to the supervisor.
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

/// As [`run`], for a machine without a cluster. If `tied` it is stopped when the process that started this one ends.
///
/// # Errors
/// As [`run`].
pub fn run_alone(spec: &VmSpec, tied: bool) -> Result<(), MachineError> {
    let life = Life::alone(spec, None);
    let prepare = || backend::driver(spec.backend).prepare_alone(&spec.vm, None);
    let dir = &spec.vm.dir;
    let ended = runtime(dir)?.block_on(supervise(&life, tied, prepare, || cleanup_alone(spec)));
    if tied && !daemon::has_starter() {
        // Nobody else knows of it.
        fs::remove_dir_all(dir).at("remove", dir)?;
    }
    ended
}

fn runtime(dir: &Path) -> Result<tokio::runtime::Runtime, MachineError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.at("supervise the machine in", dir)?)
}

/// The supervisor's state and the file others read it from.
struct Ledger {
    path: PathBuf,
    state: MachineState,
}

impl Ledger {
    /// A new one, with nothing started yet.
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

/// The kernel's id of the present boot of this host.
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
    let mut wishes = Wishes::listen().at("take signals for", dir)?;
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

/// Runs a machine that stands alone, in the foreground, until it powers off, panics or is told to end: by SIGTERM, SIGHUP or
/// SIGINT cleanly, by SIGQUIT or a second SIGINT at once. Blocks; its directory must exist and be private.
///
/// # Errors
/// What kept it from starting, or how it crashed; [`MachineError::Panicked`] if its kernel did.
pub fn run_here(spec: &VmSpec, console: &Terminal) -> Result<(), MachineError> {
    let vm = &spec.vm;
    runtime(&vm.dir)?.block_on(async {
        let mut wishes = Wishes::listen().at("take signals for", &vm.dir)?;
        let mut ledger = Ledger::open(&vm.dir)?;
        let plug = console.plug().map_err(MachineError::start(&vm.name))?;
        let mut machine = backend::driver(spec.backend).prepare_alone(vm, Some(plug))?;
        live(&Life::alone(spec, Some(console)), &mut *machine, &mut ledger, &mut wishes).await
    })
}

/// What the supervisor's loop knows of its machine.
struct Life<'a> {
    name: &'a str,
    dir: &'a Path,
    /// How long a clean shutdown may take.
    grace: Duration,
    /// The terminal of one in the foreground.
    console: Option<&'a Terminal>,
}

impl<'a> Life<'a> {
    /// That of a machine without a cluster.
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

/// The signals to the supervisor.
struct Wishes {
    end: tokio::signal::unix::Signal,
    hang_up: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    kill: tokio::signal::unix::Signal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wish {
    /// Cleanly.
    End,
    /// Cleanly, and at once if it comes a second time: somebody waits at a terminal.
    Interrupt,
    /// At once.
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
                    // No reason to end it.
                    ledger.write().unwrap_or_else(|e| note(chain(&e)));
                }
                wish = wishes.next() => {
                    // It ends whether or not its state can be written.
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
            // A kernel that panics reboots.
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

/// Ends a running guest: cleanly within its time, or at once if a signal asks for that, now or while it stops.
/// The answer says why it did not end cleanly although it was to.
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
                    let why = format!("it did not shut down within {} s, and was killed", grace.as_secs());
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
