//! The other side of the lock: starts a supervisor, reads its state, ends it, and cleans up after a killed one.

use crate::{
    MachineError, MachinePhase, MachineSpec, MachineState, TeardownError, backend,
    daemon::{self, End},
    files::{self, Durability},
    teardown::Failures,
    vm::VmSpec,
};
use rustix::process::Signal;
use std::{
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};
use stead_model::cluster::Backend;
use stead_model::format::Stored;
use stead_os::PathContext;

/// A supervisor writes its state at once; the rest is for an overloaded host.
const START_PATIENCE: Duration = Duration::from_secs(30);
/// How long a supervisor may take to remove what it made, after its machine has ended.
const TEARDOWN_PATIENCE: Duration = Duration::from_secs(30);

/// The flag of a supervisor whose machine belongs to no cluster.
const ALONE: &str = "--alone";
/// The flag of one that ends with its starter.
const TIED: &str = "--tied";
/// How long a machine that is stopping may take; its supervisor kills it after `stop_timeout_s`.
const FINISH_PATIENCE: Duration = Duration::from_secs(65);

/// Writes `<dir>/machine.json` and starts `exe machine supervise <dir>/machine.json` detached; returns its pid once it holds
/// the lock.
///
/// # Errors
/// [`MachineError::AlreadyRuns`]; [`MachineError::Teardown`] when the directory's last machine was of another backend
/// and cannot be cleaned up; or [`MachineError::Daemon`] with the end of `supervisor.log` when it ended early.
pub fn spawn(exe: &Path, spec: &MachineSpec) -> Result<i32, MachineError> {
    let dir = &spec.dir;
    files::private_dir(dir).at("make", dir)?;
    if files::is_supervised(dir) {
        return Err(MachineError::AlreadyRuns(dir.clone()));
    }
    let file = dir.join("machine.json");
    // A machine of another backend neither uses nor removes what a killed supervisor left.
    if let Some(old) = files::read_json::<MachineSpec>(&file).filter(|old| old.backend != spec.backend) {
        cleanup(&old).map_err(MachineError::Teardown)?;
    }
    start(exe, dir, spec, &[])
}

/// As [`spawn`], for a machine without a cluster. If `tied` it is stopped when the calling thread ends.
///
/// # Errors
/// As [`spawn`].
pub fn spawn_alone(exe: &Path, spec: &VmSpec, tied: bool) -> Result<i32, MachineError> {
    let dir = &spec.vm.dir;
    files::private_dir(dir).at("make", dir)?;
    if files::is_supervised(dir) {
        return Err(MachineError::AlreadyRuns(dir.clone()));
    }
    start(exe, dir, spec, if tied { &[ALONE, TIED] } else { &[ALONE] })
}

fn start(exe: &Path, dir: &Path, spec: &impl Stored, flags: &[&str]) -> Result<i32, MachineError> {
    let file = dir.join("machine.json");
    files::write_json(&file, spec, Durability::Durable).at("write", &file)?;
    let mut args = vec![OsStr::new("machine"), OsStr::new("supervise"), file.as_os_str()];
    args.extend(flags.iter().map(OsStr::new));
    let is_up = |pid| observe(dir).is_some_and(|s| s.supervisor_pid == pid);
    Ok(daemon::start(exe, &args, dir, START_PATIENCE, is_up)?)
}

/// The supervisor's state, or `None` when none holds the lock. After [`announce_end`], [`stop`] or [`kill`] the phase is
/// [`MachinePhase::Stopping`], even before the signal has arrived.
pub fn observe(dir: &Path) -> Option<MachineState> {
    if !files::is_supervised(dir) {
        return None;
    }
    // Without its file, whoever holds the lock still runs.
    let mut state = last_state(dir).or_else(|| {
        let supervisor_pid = files::supervisor(dir)?;
        Some(MachineState {
            supervisor_pid,
            machine_pid: None,
            boots: 0,
            phase: MachinePhase::Running,
            error: None,
            host_boot: None,
            absence: None,
        })
    })?;
    if daemon::announced_end(dir).is_some() {
        state.phase = MachinePhase::Stopping;
    }
    Some(state)
}

/// Notes that the running machine is to end. Call it before ending the machine by other means than [`stop`], such as
/// through its agent.
///
/// # Errors
/// The note cannot be written.
pub fn announce_end(dir: &Path) -> Result<(), MachineError> {
    Ok(daemon::announce_end(dir, End::Stop).at("note the end of", dir)?)
}

/// Whether a machine runs that was told to end cleanly.
pub fn is_stopping(dir: &Path) -> bool {
    daemon::announced_end(dir) == Some(End::Stop) && files::is_supervised(dir)
}

/// The last state that a supervisor wrote, whether or not it lives: it has the reason why a machine ended.
pub fn last_state(dir: &Path) -> Option<MachineState> {
    files::read_json(&dir.join("state.json"))
}

/// Stops the machine cleanly and waits until the supervisor is gone; after `timeout` the machine is killed. Does nothing
/// when none runs.
///
/// # Errors
/// [`MachineError::Daemon`] when even a killed one does not end.
pub fn stop(dir: &Path, timeout: Duration) -> Result<(), MachineError> {
    Ok(daemon::end(dir, End::Stop, &[(Signal::TERM, timeout), (Signal::QUIT, TEARDOWN_PATIENCE)])?)
}

/// Kills machine and supervisor at once and waits until the lock is free.
///
/// # Errors
/// [`MachineError::Daemon`] when it does not end.
pub fn kill(dir: &Path) -> Result<(), MachineError> {
    Ok(daemon::end(dir, End::Kill, &[(Signal::QUIT, TEARDOWN_PATIENCE)])?)
}

/// Kills machines of one cluster and waits until their locks are free; [`cleanup_all`] has to follow. The answers are in the
/// order of the directories.
pub fn kill_all(dirs: &[PathBuf]) -> Vec<Result<(), MachineError>> {
    let specs: Vec<Option<MachineSpec>> =
        dirs.iter().map(|d| files::read_json(&d.join("machine.json"))).collect();
    // What those supervisors would remove, each for itself, `cleanup_all` removes for all at once.
    let swept =
        |spec: &Option<MachineSpec>| spec.as_ref().is_some_and(|s| backend::driver(s.backend).cleanup_ends());
    let (at_once, in_turn): (Vec<usize>, Vec<usize>) = (0..dirs.len()).partition(|i| swept(&specs[*i]));
    let mut results: Vec<Result<(), MachineError>> = dirs.iter().map(|_| Ok(())).collect();
    let paths: Vec<&Path> = at_once.iter().map(|i| dirs[*i].as_path()).collect();
    for (i, result) in at_once.iter().zip(daemon::kill_all(&paths)) {
        results[*i] = result.map_err(Into::into);
    }
    thread::scope(|scope| {
        let kills: Vec<_> = in_turn.iter().map(|i| (*i, scope.spawn(move || kill(&dirs[*i])))).collect();
        for (i, kill) in kills {
            results[i] = kill.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    });
    results
}

/// Supervisors of machines and networks below `top` whose directories are gone, or were made again: somebody deleted them while
/// they ran. Their machines go on.
pub fn orphans(top: &Path) -> Vec<i32> {
    daemon::orphans(top)
}

/// Directories `…/clusters/NAME` of this name that supervisors run for, in whatever state directory.
pub fn directories_of(cluster: &str) -> Vec<PathBuf> {
    daemon::directories_of(cluster)
}

/// Ends such supervisors, each with what it supervises. The answer is those that do not end.
pub fn end_orphans(top: &Path) -> Vec<i32> {
    daemon::end_orphans(top, TEARDOWN_PATIENCE)
}

/// Finishes what an interrupted command began: a machine that is [`MachinePhase::Stopping`] is gone when this returns.
/// Any other is left alone.
///
/// # Errors
/// [`MachineError::Daemon`] when it does not end.
pub fn finish_end(dir: &Path) -> Result<(), MachineError> {
    let Some(state) = observe(dir) else { return Ok(()) };
    if matches!(state.phase, MachinePhase::Starting | MachinePhase::Running) {
        return Ok(());
    }
    match daemon::announced_end(dir) {
        Some(End::Kill) => kill(dir),
        // No note: it ended by itself and is being cleaned up.
        Some(End::Stop) | None => stop(dir, FINISH_PATIENCE),
    }
}

/// Removes what a killed supervisor may have left: processes, cgroups, links, sockets. Idempotent. The machine must not
/// run.
///
/// # Errors
/// Everything that could not be removed.
pub fn cleanup(spec: &MachineSpec) -> Result<(), TeardownError> {
    cleanup_all(std::slice::from_ref(spec))
}

/// As [`cleanup`], for machines of one cluster.
///
/// # Errors
/// As [`cleanup`].
pub fn cleanup_all(specs: &[MachineSpec]) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    for backend in backend::ALL {
        let machines: Vec<&MachineSpec> = specs.iter().filter(|s| s.backend == *backend).collect();
        if !machines.is_empty() {
            machines.iter().for_each(|machine| tidy(*backend, &machine.dir, &mut failures));
            failures.absorb(backend::driver(*backend).cleanup(&machines));
        }
    }
    failures.into_result()
}

/// Removes what machines of one cluster keep elsewhere than on this host, disks too. [`cleanup_all`] has gone before.
///
/// # Errors
/// As [`cleanup`].
pub fn discard_all(specs: &[MachineSpec], extent: backend::Extent) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    for backend in backend::ALL {
        let machines: Vec<&MachineSpec> = specs.iter().filter(|s| s.backend == *backend).collect();
        failures.absorb(backend::driver(*backend).discard(&machines, extent));
    }
    failures.into_result()
}

/// As [`cleanup`], for a machine without a cluster.
///
/// # Errors
/// As [`cleanup`].
pub fn cleanup_alone(spec: &VmSpec) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    tidy(spec.backend, &spec.vm.dir, &mut failures);
    failures.absorb(backend::driver(spec.backend).cleanup_alone(&spec.vm));
    failures.into_result()
}

/// The lock of whoever suspends a machine. If it is free and the machine stands still, its supervisor finishes that, or undoes it.
pub fn suspending(dir: &Path) -> PathBuf {
    dir.join("suspending.lock")
}

/// The file that is there while a machine waits for room on the host's disk.
pub fn no_room(dir: &Path) -> PathBuf {
    dir.join("no-room")
}

/// Has a suspended machine forget where it was: its next start boots it.
///
/// # Errors
/// It cannot be removed.
pub fn forget(dir: &Path) -> Result<(), MachineError> {
    let files = backend::ALL.iter().flat_map(|backend| backend::suspended_files(*backend));
    for path in files.map(|name| dir.join(name)).filter(|path| path.exists()) {
        fs::remove_file(&path).at("remove", &path)?;
    }
    Ok(())
}

/// Removes the files of an ended machine that are worth nothing.
fn tidy(backend: Backend, dir: &Path, failures: &mut Failures) {
    for path in backend::driver(backend).litter().iter().map(|name| dir.join(name)) {
        match fs::remove_file(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            removed => failures.note(removed.at("remove", &path)),
        }
    }
}
