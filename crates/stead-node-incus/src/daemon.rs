//! Finds the engine's daemon process and detects crash loops. A starting daemon does not listen yet, so it is
//! identified by its executable and state directory.

use rustix::process::{Pid, Signal, kill_process};
use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs, io,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::EngineFacts;
use stead_init::sys::blocking::blocking;
use stead_os::poll::{Poller, backoff};
use tokio::time::{Instant, sleep, timeout};

/// How long to wait for a killed process. It exits within milliseconds unless it is stuck in the kernel on a dead disk.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The daemon is in a crash loop if it exits this many times without its API ever responding.
const MAX_CRASHES: usize = 3;
/// The initial interval for polling the daemon's processes. It is far below the supervisor's shortest restart delay, so
/// that a crash loop is noticed early.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Returns the file name of a process's executable, or `None` if the process is exiting or inaccessible.
pub fn executable(pid: i32) -> Option<String> {
    let exe = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    let name = exe.file_name()?.to_string_lossy();
    // After a package upgrade the link reads "incusd (deleted)".
    Some(name.split(' ').next()?.to_owned())
}

/// Returns whether `name` is the executable name of an engine's daemon.
pub fn is_engine(name: &str) -> bool {
    facts(name).is_some()
}

/// Returns the engine whose daemon has this name.
fn facts(daemon: &str) -> Option<&'static EngineFacts> {
    EngineFacts::all().find(|f| f.daemon == daemon)
}

/// Returns the PIDs of the engine processes whose state directory is `directory`. A process is found even if that
/// directory has a different path in its mount namespace.
pub fn running(directory: &Path) -> BTreeSet<i32> {
    let identity = |path: &Path| fs::metadata(path).map(|m| (m.dev(), m.ino())).ok();
    let Some(own) = identity(directory) else { return BTreeSet::new() };
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|e| e.file_name().to_str()?.parse().ok())
        .filter(|pid| state_directory(*pid).is_some_and(|d| identity(&d) == Some(own)))
        .filter(|pid| alive(*pid))
        .collect()
}

/// Returns an engine process's state directory, as a path through `/proc/PID/root`.
fn state_directory(pid: i32) -> Option<PathBuf> {
    let name = executable(pid)?;
    let facts = facts(&name)?;
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let configured = environment
        .split(|b| *b == 0)
        .find_map(|v| v.strip_prefix(facts.directory_variable?.as_bytes())?.strip_prefix(b"="))
        .filter(|v| !v.is_empty());
    let path = configured.map_or(Path::new(facts.directory), |v| Path::new(OsStr::from_bytes(v)));
    Some(Path::new(&format!("/proc/{pid}/root")).join(path.strip_prefix("/").ok()?))
}

/// Returns whether a process exists and is not a zombie.
fn alive(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat"))
        .is_ok_and(|s| s.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with('Z')))
}

/// Sends a signal to each process, ignoring any that have exited.
pub fn signal(pids: &BTreeSet<i32>, signal: Signal) {
    for pid in pids.iter().filter_map(|p| Pid::from_raw(*p)) {
        let _ = kill_process(pid, signal);
    }
}

/// Waits until all the processes have exited. On timeout, the error is a PID that is still alive.
pub async fn await_exit(pids: &BTreeSet<i32>) -> Result<(), i32> {
    let poller = Poller::new(EXIT_TIMEOUT, Duration::from_millis(5));
    while let Some(pid) = pids.iter().find(|p| alive(**p)) {
        if !poller.wait().await {
            return Err(*pid);
        }
    }
    Ok(())
}

/// Resolves once the daemon has exited `times` times. It does not check the API, so the caller must drop this future
/// when the API responds.
async fn await_crashes(directory: &Path, times: usize) {
    // Scanning /proc is slow on a host with many processes, and can block on kernel locks.
    let scan = || {
        let directory = directory.to_owned();
        blocking(move || running(&directory))
    };
    let (mut exits, start) = (ExitCounter::default(), Instant::now());
    while exits.observe(scan().await) < times {
        sleep(backoff(POLL_INTERVAL, start.elapsed())).await;
    }
}

/// Counts daemon exits across successive samples of its PIDs.
#[derive(Default)]
struct ExitCounter {
    last: BTreeSet<i32>,
    count: usize,
}

impl ExitCounter {
    /// Records the current PIDs and returns the number of exits so far. An exit is counted only when none of the PIDs
    /// from the previous sample remain, because the daemon has short-lived helper processes.
    fn observe(&mut self, now: BTreeSet<i32>) -> usize {
        self.count += usize::from(!self.last.is_empty() && now.is_disjoint(&self.last));
        self.last = now;
        self.count
    }
}

/// Resolves when the daemon is in a crash loop or `limit` has passed, and returns a description of the failure.
pub async fn await_failure(directory: &Path, limit: Duration) -> &'static str {
    match timeout(limit, await_crashes(directory, MAX_CRASHES)).await {
        Ok(()) => "crashes on every start",
        Err(_) => "makes no progress",
    }
}

/// Like [`await_failure`], but the crash count and the time limit start only after the daemon's first exit. Never
/// resolves if the daemon keeps running.
pub async fn await_failure_after_exit(directory: &Path, limit: Duration) -> &'static str {
    await_crashes(directory, 1).await;
    await_failure(directory, limit).await
}

/// Returns the PID of the process that listens on the engine's socket.
pub fn listener(socket: &Path) -> io::Result<Pid> {
    let stream = std::os::unix::net::UnixStream::connect(socket)?;
    Ok(rustix::net::sockopt::socket_peercred(&stream)?.pid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command};

    /// Starts a process that has an engine's executable name and uses `directory` for its state.
    fn engine(directory: &Path) -> Child {
        let program = directory.join("incusd");
        if !program.exists() {
            fs::copy("/bin/sleep", &program).unwrap();
        }
        let child = Command::new(program).arg("60").env("INCUS_DIR", directory).spawn().unwrap();
        // The process exists before the kernel has set up its environment.
        while fs::read(format!("/proc/{}/environ", child.id())).is_ok_and(|e| e.is_empty()) {
            std::thread::yield_now();
        }
        child
    }
    fn kill(mut child: Child) {
        child.kill().unwrap();
        child.wait().unwrap();
    }
    fn pid(child: &Child) -> i32 {
        i32::try_from(child.id()).unwrap()
    }

    #[test]
    fn a_daemon_is_identified_by_its_state_directory() {
        let (own, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        assert!(running(own.path()).is_empty());
        let (a, b) = (engine(own.path()), engine(other.path()));
        assert_eq!(running(own.path()), BTreeSet::from([pid(&a)]));
        assert_eq!(running(other.path()), BTreeSet::from([pid(&b)]));
        assert!(running(&own.path().join("none")).is_empty());
        kill(a);
        assert!(running(own.path()).is_empty());
        kill(b);
    }

    #[test]
    fn exits_are_counted() {
        // A helper briefly outlives its daemon. A restart between two samples also counts as an exit.
        let seen: [&[i32]; 9] = [&[], &[1], &[1, 2], &[2], &[], &[], &[3], &[4], &[]];
        let mut exits = ExitCounter::default();
        let counted = seen.map(|now| exits.observe(now.iter().copied().collect()));
        assert_eq!(counted, [0, 0, 0, 0, 1, 1, 1, 2, 3]);
    }

    #[tokio::test]
    async fn timeout_starts_at_the_first_exit() {
        let dir = tempfile::tempdir().unwrap();
        let watch = await_failure_after_exit(dir.path(), POLL_INTERVAL * 8);
        tokio::pin!(watch);
        let child = engine(dir.path());
        // Allow time for a /proc scan on a busy machine. The daemon's exit is detected only if an earlier scan found it
        // running.
        assert!(timeout(POLL_INTERVAL * 160, &mut watch).await.is_err(), "the daemon has not exited yet");
        kill(child);
        let again = engine(dir.path());
        assert_eq!(timeout(Duration::from_secs(60), &mut watch).await, Ok("makes no progress"));
        kill(again);
    }
}
