//! Starts and stops supervisors: detached processes that outlive the command that started them.
//!
//! Each supervisor logs to a file and holds a lock on its directory, which shows that it is alive. What a supervisor
//! does is defined elsewhere.

use crate::{
    files,
    files::{Durability, Holders, Lock, RotatingLog},
    scope::{Role, Scope},
    sys,
};
use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal, setsid};
use std::{
    ffi::OsStr,
    fs,
    fs::File,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};
use stead_os::{
    poll::{Poller, poll_until_blocking},
    resolved,
};

/// The size at which a supervisor's log is rotated. Each start adds a few lines.
const MAX_LOG_BYTES: u64 = 1 << 20;
/// How many bytes from the end of the log are included in an error message.
const TAIL_BYTES: u64 = 2000;
/// A killed process that still holds its lock after this long is stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The environment variable that holds the PID of the command that started the supervisor.
const STARTER: &str = "STEAD_STARTER";
/// A marker file next to the lock that records a pending stop. The marker is ignored if no process holds the lock.
const ENDING: &str = "ending";
const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// How often a stop checks whether the lock has a new holder. Each check reads the locks of the entire host.
const HOLDER_INTERVAL: Duration = Duration::from_millis(500);

/// How to stop a supervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Shut down gracefully.
    Stop,
    /// Stop immediately.
    Kill,
}

impl StopMode {
    fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Kill => "kill",
        }
    }
}

/// A failure to start or stop a supervisor.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The supervisor's log or marker file could not be written.
    #[error("cannot prepare {}", .path.display())]
    Prepare {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot run {}", .exe.display())]
    Run {
        exe: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The supervisor exited before it was ready.
    #[error("the supervisor in {} exited during startup ({status}): {log}", .path.display())]
    ExitedEarly {
        path: PathBuf,
        status: String,
        /// The end of the supervisor's log.
        log: String,
    },
    #[error("the supervisor in {} did not start within {seconds} s: {log}", .path.display())]
    StartTimeout {
        path: PathBuf,
        seconds: u64,
        /// The end of the supervisor's log.
        log: String,
    },
    /// The supervisor's lock could not be checked.
    #[error("cannot determine whether a supervisor is running in {}", .path.display())]
    Lock {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The supervisor survived SIGKILL.
    #[error("supervisor {pid} in {} did not exit after SIGKILL", .path.display())]
    Unkillable { path: PathBuf, pid: i32 },
}

/// Starts `exe args…` as a detached supervisor and waits until `is_up` returns true for its PID. Output goes to
/// `<dir>/supervisor.log`.
///
/// `<dir>/lock` must be free. Until the new process has taken that lock (see [`hold`]), it is killed if the caller
/// exits. This prevents a race in which the caller is killed, the next command finds the lock free, and the leftover
/// process then takes the lock.
///
/// The process detaches itself in [`hold`], not between fork and exec. A pre-exec hook would force a copy of the
/// caller's memory. When a thousand supervisors are started, that makes the last start ten times slower than the first.
pub fn start(
    exe: &Path,
    args: &[&OsStr],
    dir: &Path,
    timeout: Duration,
    is_up: impl Fn(i32) -> bool,
) -> Result<i32, DaemonError> {
    let prepare = |source| DaemonError::Prepare { path: dir.to_owned(), source };
    match fs::remove_file(dir.join(ENDING)) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(prepare(e)),
        _ => {}
    }
    let log_path = dir.join("supervisor.log");
    RotatingLog::open(log_path.clone(), MAX_LOG_BYTES)
        .and_then(|mut l| l.rotate_if_full())
        .map_err(prepare)?;
    let log = File::options().append(true).create(true).open(&log_path).map_err(prepare)?;
    let log_start = log.metadata().map_err(prepare)?.len();
    let mut command = Command::new(exe);
    command
        .args(args)
        // Pass on only PATH, so that the supervisor finds the same programs as the command.
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .env(STARTER, std::process::id().to_string())
        .stdin(Stdio::null())
        .stdout(log.try_clone().map_err(prepare)?)
        .stderr(log);
    sys::close_inherited_on_exec();
    tracing::debug!("running {} {}", exe.display(), args.join(" ".as_ref()).display());
    let mut child = command.spawn().map_err(|source| DaemonError::Run { exe: exe.to_owned(), source })?;
    let pid = child.id() as i32;
    let poller = Poller::new(timeout, POLL_INTERVAL);
    let log_tail = || {
        let len = log_path.metadata().map_or(0, |m| m.len());
        files::tail(&log_path, len.saturating_sub(log_start).min(TAIL_BYTES))
    };
    loop {
        if is_up(pid) {
            break;
        }
        if let Ok(Some(status)) = child.try_wait() {
            let (path, status) = (dir.to_owned(), status.to_string());
            return Err(DaemonError::ExitedEarly { path, status, log: log_tail() });
        }
        if !poller.wait_blocking() {
            let error = DaemonError::StartTimeout {
                path: dir.to_owned(),
                seconds: timeout.as_secs(),
                log: log_tail(),
            };
            let _ = child.kill();
            let _ = child.wait();
            return Err(error);
        }
    }
    // Reap the child in the background, because the caller may keep running.
    let reap = move || drop(child.wait());
    let _ = thread::Builder::new().name("reaper".to_owned()).spawn(reap);
    Ok(pid)
}

/// The supervisor's side of [`start`]: leaves the caller's session and working directory, enters `scope` on a systemd
/// host, and takes `<dir>/lock`. Returns `None` if another process holds the lock.
///
/// Once it holds the lock, the process keeps running after the command that started it exits. If `tied` is set, it gets
/// SIGTERM at that point instead. Call this function inside a Tokio runtime, before changing anything.
pub fn hold(dir: &Path, tied: bool, scope: Option<(Scope, Role)>) -> io::Result<Option<Lock>> {
    // Ignore errors, because setsid(2) fails for a process group leader, such as a command started from a shell.
    let _ = setsid();
    std::env::set_current_dir("/")?;
    let starter = starter();
    if starter.is_some() {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent-death signal is not sent if the parent exited before the signal was set above.
        if getppid() != starter {
            return Err(io::Error::other("the command that started this process has exited"));
        }
    }
    if let Some((scope, role)) = scope {
        scope.enter_as_supervisor(role, dir)?;
    }
    let lock = Lock::take(&dir.join("lock"), files::LOCK_TIMEOUT)?;
    if lock.is_some() {
        set_parent_process_death_signal(tied.then_some(Signal::TERM))?;
        if tied && getppid() != starter {
            return Err(io::Error::other("the command that started this process has exited"));
        }
    }
    Ok(lock)
}

fn starter() -> Option<Pid> {
    std::env::var(STARTER).ok().and_then(|pid| Pid::from_raw(pid.parse().ok()?))
}

/// Returns whether the command that started this process is still running.
pub fn has_starter() -> bool {
    starter().is_some() && getppid() == starter()
}

/// Records that the supervisor holding `<dir>/lock` is about to be stopped. If the current command is killed before the
/// stop completes, the next command sees the marker and does not rely on that supervisor.
pub fn mark_stopping(dir: &Path, how: StopMode) -> io::Result<()> {
    if !files::is_supervised(dir) {
        return Ok(());
    }
    files::write(&dir.join(ENDING), how.as_str().as_bytes(), Durability::Volatile)
}

/// Returns the stop that was requested for the holder of `<dir>/lock` but has not completed, if any.
pub fn pending_stop(dir: &Path) -> Option<StopMode> {
    let content = fs::read(dir.join(ENDING)).ok()?;
    Some(if content == StopMode::Kill.as_str().as_bytes() { StopMode::Kill } else { StopMode::Stop })
}

/// Sends the `signals` one by one to the holder of `<dir>/lock`. After each signal, waits up to that signal's timeout
/// for the lock to be released. If the lock is still held at the end, sends SIGKILL.
pub fn stop(dir: &Path, how: StopMode, signals: &[(Signal, Duration)]) -> Result<(), DaemonError> {
    Lock::is_held(&dir.join("lock")).map_err(|source| DaemonError::Lock { path: dir.to_owned(), source })?;
    // Stopping must work even when the disk is full.
    let _ = mark_stopping(dir, how);
    for (signal, timeout) in signals.iter().copied().chain([(Signal::KILL, KILL_TIMEOUT)]) {
        let poller = Poller::new(timeout, POLL_INTERVAL);
        let mut signalled = None;
        let mut next_lookup = Duration::ZERO;
        // A signal with a zero timeout is not sent.
        while poller.elapsed() < timeout {
            if !files::is_supervised(dir) {
                return Ok(());
            }
            if poller.elapsed() >= next_lookup
                && let Some(pid) = files::supervisor(dir)
            {
                if let Some(process) = Pid::from_raw(pid).filter(|_| signalled != Some(pid)) {
                    let _ = kill_process(process, signal);
                }
                signalled = Some(pid);
                next_lookup = poller.elapsed() + HOLDER_INTERVAL;
            }
            let _ = poller.wait_blocking();
        }
    }
    Err(DaemonError::Unkillable { path: dir.to_owned(), pid: files::supervisor(dir).unwrap_or_default() })
}

/// Kills the supervisors of all these directories concurrently and waits until their locks are released.
pub fn kill_all(dirs: &[&Path]) -> Vec<Result<(), DaemonError>> {
    let held = |dir: &Path| {
        Lock::is_held(&dir.join("lock")).map_err(|source| DaemonError::Lock { path: dir.to_owned(), source })
    };
    let mut results: Vec<Result<(), DaemonError>> = Vec::with_capacity(dirs.len());
    let mut left = Vec::new();
    for (i, dir) in dirs.iter().enumerate() {
        let is_held = held(dir);
        if matches!(is_held, Ok(true)) {
            // Stopping must work even when the disk is full.
            let _ = mark_stopping(dir, StopMode::Kill);
            left.push(i);
        }
        results.push(is_held.map(drop));
    }
    let poller = Poller::new(KILL_TIMEOUT, POLL_INTERVAL);
    while !left.is_empty() {
        let holders = Holders::now();
        for pid in left.iter().filter_map(|i| Pid::from_raw(holders.of(dirs[*i])?)) {
            let _ = kill_process(pid, Signal::KILL);
        }
        let in_time = poller.wait_blocking();
        left.retain(|i| files::is_supervised(dirs[*i]));
        if !in_time {
            let holders = Holders::now();
            for i in left.drain(..) {
                let pid = holders.of(dirs[i]).unwrap_or_default();
                results[i] = Err(DaemonError::Unkillable { path: dirs[i].to_owned(), pid });
            }
        }
    }
    results
}

/// Returns the PIDs of orphaned supervisors under `top`: those that do not hold their directory's lock. Either the
/// directory was deleted, or the supervisor is just starting or exiting.
pub fn orphans(top: &Path) -> Vec<i32> {
    let holders = Holders::now();
    let real_top = resolved(top);
    let is_orphan = |pid: i32, file: &Path| {
        resolved(file).starts_with(&real_top) && file.parent().and_then(|dir| holders.of(dir)) != Some(pid)
    };
    supervisors().filter(|(pid, file)| is_orphan(*pid, file)).map(|(pid, _)| pid).collect()
}

/// Returns whether the directory of a supervisor under `top` was deleted or replaced while the supervisor was running.
pub fn has_lost_files(top: &Path) -> bool {
    let (holders, top) = (Holders::now(), resolved(top));
    let mut own = supervisors().filter(|(_, file)| resolved(file).starts_with(&top));
    own.any(|(pid, file)| file.parent().is_some_and(|dir| holders.has_lost_lock(pid, dir)))
}

/// Lists the running supervisors, each with its spec file. Supervisors in other user namespaces are skipped, because
/// those namespaces have their own networks and network names.
fn supervisors() -> impl Iterator<Item = (i32, PathBuf)> {
    let namespace = |process: &Path| fs::read_link(process.join("ns/user")).ok();
    let own = namespace(Path::new("/proc/self"));
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter(move |entry| namespace(&entry.path()) == own).filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        Some((pid, supervised_by(&fs::read(entry.path().join("cmdline")).ok()?)?))
    })
}

/// Returns the `…/clusters/NAME` directories of all running supervisors of a cluster with this name.
pub fn directories_of(cluster: &str) -> Vec<PathBuf> {
    let directory = |file: PathBuf| {
        let mut above = file.ancestors().skip(1);
        above.find(|dir| dir.ends_with(Path::new("clusters").join(cluster))).map(Path::to_owned)
    };
    supervisors().filter_map(|(_, file)| directory(file)).collect()
}

/// Extracts the spec file from a supervisor's command line: `machine supervise FILE` (`machine run FILE` in older
/// versions) or `network run FILE`.
fn supervised_by(arguments: &[u8]) -> Option<PathBuf> {
    let mut words = arguments.split(|b| *b == 0).skip(1);
    let is_supervisor =
        matches!((words.next()?, words.next()?), (b"machine", b"supervise" | b"run") | (b"network", b"run"));
    is_supervisor.then(|| words.next()).flatten().map(|file| PathBuf::from(OsStr::from_bytes(file)))
}

/// Stops orphaned supervisors, each of which tears down its machine or network. A supervisor that is still running
/// after `timeout` gets SIGKILL. Returns the PIDs that survive SIGKILL.
pub fn stop_orphans(top: &Path, timeout: Duration) -> Vec<i32> {
    // On SIGQUIT, a machine's supervisor kills its machine and a network's supervisor exits.
    for (signal, timeout) in [(Signal::QUIT, timeout), (Signal::KILL, KILL_TIMEOUT)] {
        let found = orphans(top);
        for pid in found.iter().filter_map(|pid| Pid::from_raw(*pid)) {
            let _ = kill_process(pid, signal);
        }
        poll_until_blocking(timeout, POLL_INTERVAL * 10, || orphans(top).is_empty().then_some(()));
    }
    orphans(top)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supervisors_are_recognised_by_their_arguments() {
        let file = |arguments: &str| supervised_by(arguments.replace(' ', "\0").as_bytes());
        for command in ["supervise", "run"] {
            let supervisor = format!("stead machine {command} /x/machine.json ");
            assert_eq!(file(&supervisor), Some("/x/machine.json".into()));
        }
        assert_eq!(file("/bin/stead network run /x/network.json "), Some("/x/network.json".into()));
        assert_eq!(file("stead up run /x"), None);
        assert_eq!(file("stead"), None);
    }
}
