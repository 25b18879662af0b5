//! Functions with which other processes control supervisors. They start and stop supervisors, read their state, and
//! clean up after a supervisor has been killed.

use crate::{
    Machine, MachineError, MachinePhase, MachineState, StoredMachine, TeardownError, backend, cgroup, stored,
};
use rustix::process::Signal;
use std::{
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};
use stead_core::ClusterName;
use stead_os::PathContext;
use stead_supervisor::{
    daemon, daemon::StopMode, files, files::Durability, scope::Scope, teardown::Failures,
};

/// How long to wait for a new supervisor to write its state. It normally does so immediately, but can be slow on an
/// overloaded host.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a supervisor may take to clean up after its machine has exited.
pub(super) const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The flag that makes a supervisor exit with the command that started it.
const TIED_FLAG: &str = "--tied";
/// How long to wait for a machine that is already stopping. The machine's supervisor kills it once `stop_timeout_s` has
/// passed.
const FINISH_TIMEOUT: Duration = Duration::from_secs(65);

/// Writes `<dir>/machine.json` and starts a detached supervisor for it. Returns the supervisor's PID once it holds the
/// lock. If `tied` is set, the machine stops when the calling thread exits.
///
/// # Errors
/// Returns [`MachineError::AlreadyRunning`] if the machine is running. Returns [`MachineError::Teardown`] if the
/// previous machine in the directory used another backend and cannot be cleaned up. Returns [`MachineError::Daemon`] if
/// the supervisor exits during startup.
pub fn spawn<S: StoredMachine>(exe: &Path, spec: &S, tied: bool) -> Result<i32, MachineError> {
    let machine = spec.to_machine();
    let Machine { dir, backend, .. } = &machine;
    files::private_dir(dir).at("create", dir)?;
    if files::is_supervised(dir) {
        return Err(MachineError::AlreadyRunning(dir.clone()));
    }
    // If the backend has changed, clean up with the old one. The new backend would neither reuse nor remove the
    // resources that a killed supervisor left behind.
    if let Some(old) = stored::read(dir).filter(|old| old.backend != *backend) {
        cleanup(&[old]).map_err(MachineError::Teardown)?;
    }
    backend::driver(*backend).prepare_host(&machine)?;
    let file = stored::path(dir);
    files::write_json(&file, spec, Durability::Durable).at("write", &file)?;
    let mut args = vec![OsStr::new("machine"), OsStr::new("supervise"), file.as_os_str()];
    args.extend(S::FLAGS.iter().copied().chain(tied.then_some(TIED_FLAG)).map(OsStr::new));
    let is_up = |pid| observe(dir).is_some_and(|s| s.supervisor_pid == pid);
    Ok(daemon::start(exe, &args, dir, START_TIMEOUT, is_up)?)
}

/// Returns the supervisor's state, or `None` if no supervisor holds the lock.
///
/// After a call to [`mark_stopping`], [`stop`] or [`kill`], the phase is [`MachinePhase::Stopping`], even if the
/// supervisor has not received a signal yet.
pub fn observe(dir: &Path) -> Option<MachineState> {
    if !files::is_supervised(dir) {
        return None;
    }
    // A supervisor that holds the lock is running, even if its state file is missing.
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
    if daemon::pending_stop(dir).is_some() {
        state.phase = MachinePhase::Stopping;
    }
    Some(state)
}

/// Records that a running machine is about to be stopped. Call this before stopping the machine without using [`stop`],
/// for example through its agent.
pub fn mark_stopping(dir: &Path) -> Result<(), MachineError> {
    Ok(daemon::mark_stopping(dir, StopMode::Stop).at("record the pending stop in", dir)?)
}

/// Returns the last state that a supervisor wrote, even if it has exited. The state includes the reason why the machine
/// stopped.
pub fn last_state(dir: &Path) -> Option<MachineState> {
    files::read_json(&dir.join("state.json"))
}

/// Stops a machine gracefully and waits for its supervisor to exit. Kills the machine after `timeout`. Does nothing if
/// it is not running.
pub fn stop(dir: &Path, timeout: Duration) -> Result<(), MachineError> {
    Ok(daemon::stop(dir, StopMode::Stop, &[(Signal::TERM, timeout), (Signal::QUIT, TEARDOWN_TIMEOUT)])?)
}

/// Kills a machine and its supervisor, and waits until the lock is released.
pub fn kill(dir: &Path) -> Result<(), MachineError> {
    Ok(daemon::stop(dir, StopMode::Kill, &[(Signal::QUIT, TEARDOWN_TIMEOUT)])?)
}

/// Kills machines of one cluster and waits until their locks are released. Returns one result per directory, in order.
/// Call [`cleanup`] afterwards.
pub fn kill_all(dirs: &[PathBuf]) -> Vec<Result<(), MachineError>> {
    // These supervisors can be killed outright, because `cleanup` does their cleanup in one batch.
    let swept =
        |i: &usize| stored::read(&dirs[*i]).is_some_and(|m| backend::driver(m.backend).cleanup_stops_guest());
    let (batched, individually): (Vec<usize>, Vec<usize>) = (0..dirs.len()).partition(swept);
    let mut results: Vec<Result<(), MachineError>> = dirs.iter().map(|_| Ok(())).collect();
    let paths: Vec<&Path> = batched.iter().map(|i| dirs[*i].as_path()).collect();
    for (i, result) in batched.iter().zip(daemon::kill_all(&paths)) {
        results[*i] = result.map_err(Into::into);
    }
    thread::scope(|scope| {
        let kills: Vec<_> = individually.iter().map(|i| (*i, scope.spawn(move || kill(&dirs[*i])))).collect();
        for (i, kill) in kills {
            results[i] = kill.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    });
    results
}

/// Stops orphaned supervisors along with their machines and networks. Returns the PIDs that did not exit.
pub fn stop_orphans(top: &Path) -> Vec<i32> {
    daemon::stop_orphans(top, TEARDOWN_TIMEOUT)
}

/// Completes a stop that an interrupted command began. If the machine is in [`MachinePhase::Stopping`], this function
/// returns once it has exited. A machine in any other phase is left alone.
pub fn finish_stop(dir: &Path) -> Result<(), MachineError> {
    let Some(state) = observe(dir) else { return Ok(()) };
    if matches!(state.phase, MachinePhase::Starting | MachinePhase::Running) {
        return Ok(());
    }
    match daemon::pending_stop(dir) {
        Some(StopMode::Kill) => kill(dir),
        // If no stop was recorded, the machine exited on its own and its supervisor is cleaning up.
        Some(StopMode::Stop) | None => stop(dir, FINISH_TIMEOUT),
    }
}

/// Removes the processes, cgroups, links and sockets that killed supervisors may have left. Idempotent. The machines
/// must not be running, and must not belong to different clusters.
///
/// # Errors
/// Reports everything that could not be removed.
pub fn cleanup(all: &[Machine]) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    for backend in backend::ALL {
        let machines: Vec<&Machine> = all.iter().filter(|machine| machine.backend == *backend).collect();
        if !machines.is_empty() {
            machines.iter().for_each(|machine| remove_runtime_files(machine, &mut failures));
            failures.merge(backend::driver(*backend).cleanup(&machines));
        }
    }
    for standalone in all.iter().filter(|machine| machine.cluster.is_none()) {
        cgroup::scope(&standalone.cgroup()).wait_for_removal();
    }
    failures.into_result()
}

/// Waits until systemd has removed the scope of a cluster whose machines and network have been stopped.
pub fn wait_for_scope_removal(cluster: &ClusterName) {
    Scope::cluster(cluster.as_str()).wait_for_removal();
}

/// Deletes the data that a cluster's machines keep outside this host, including their disks. Call [`cleanup`] first.
pub fn discard(all: &[Machine], scope: backend::DiscardScope) -> Result<(), TeardownError> {
    let mut failures = Failures::default();
    for backend in backend::ALL {
        let machines: Vec<&Machine> = all.iter().filter(|machine| machine.backend == *backend).collect();
        failures.merge(backend::driver(*backend).discard(&machines, scope));
    }
    failures.into_result()
}

/// Deletes a suspended machine's saved state, so that its next start is a normal boot.
pub fn discard_suspended_state(dir: &Path) -> Result<(), MachineError> {
    let files = backend::ALL.iter().flat_map(|backend| backend::suspended_files(*backend));
    for path in files.map(|name| dir.join(name)).filter(|path| path.exists()) {
        fs::remove_file(&path).at("remove", &path)?;
    }
    Ok(())
}

/// Deletes the runtime files of a machine that has exited.
fn remove_runtime_files(machine: &Machine, failures: &mut Failures) {
    for path in backend::driver(machine.backend).runtime_files().iter().map(|name| machine.dir.join(name)) {
        match fs::remove_file(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            removed => failures.record(removed.at("remove", &path)),
        }
    }
}
