//! Rootless sessions: a user and mount namespace in which an unprivileged user is root and can create networks.
//!
//! A holder process ([`hold`]) keeps the namespaces alive while any process uses them, and each command joins them at
//! startup ([`join`]). Only `/run/netns` and `/run/stead` are private. The host's network, files and processes are
//! unaffected.

use rustix::{
    fs::CWD,
    mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change},
    process::{Pid, PidfdFlags, pidfd_open, setsid},
    thread::{ThreadNameSpaceType, UnshareFlags, move_into_thread_name_spaces},
};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    fs::File,
    io,
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};
use stead_core::format::{Format, Stored};
use stead_os::{poll::Poller, user_namespace::RootMapping};
use stead_supervisor::{
    files,
    files::{Durability, Lock},
    scope::{Role, Scope},
    sys,
};

/// A marker file that exists only inside a session.
const MARK: &str = "/run/stead/session";
/// The subdirectories of `/run` that are private to a session.
const PRIVATE: [&str; 2] = ["netns", "stead"];
/// Creating the namespaces normally takes milliseconds. The margin is for overloaded hosts and a slow systemd.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval for polling a session that is starting.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The interval at which the holder checks whether the session is still in use.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns whether this process is inside a rootless session.
pub fn is_inside() -> bool {
    Path::new(MARK).exists()
}

/// Joins the session stored in `dir`, starting it with `exe` if necessary. The process must have no other running
/// threads.
///
/// # Errors
/// Fails if the kernel does not allow unprivileged user namespaces or the directory is unusable.
pub fn join(exe: &Path, dir: &Path) -> io::Result<()> {
    files::private_dir(dir)?;
    // This lock keeps the holder from exiting while we join.
    let _joining = Lock::wait(&dir.join("joining"))?;
    if !files::is_supervised(dir) {
        start(exe, dir)?;
    }
    let holder = wait_for_holder(dir)?;
    let cwd = std::env::current_dir()?;
    let holder = Pid::from_raw(holder).ok_or(io::ErrorKind::NotFound)?;
    let holder = pidfd_open(holder, PidfdFlags::empty())?;
    // A thread stays in the process for a moment after it has been joined, and setns(2) would fail.
    let poller = Poller::new(START_TIMEOUT, POLL_INTERVAL);
    while fs::read_dir("/proc/self/task")?.count() > 1 && poller.wait_blocking() {}
    move_into_thread_name_spaces(holder.as_fd(), ThreadNameSpaceType::USER | ThreadNameSpaceType::MOUNT)?;
    // Entering a mount namespace resets the working directory to its root.
    std::env::set_current_dir(cwd)
}

/// Starts the holder and waits until the session is ready.
fn start(exe: &Path, dir: &Path) -> io::Result<()> {
    let _ = fs::remove_file(state_file(dir));
    let log = dir.join("session.log");
    let mut command = Command::new(exe);
    command.arg("session").arg(dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
    // CI runners find a job's processes by a variable in their environment, and kill them when the job ends.
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    let cannot = |e: io::Error| io::Error::new(e.kind(), format!("cannot run {}: {e}", exe.display()));
    tracing::debug!("running {} session {}", exe.display(), dir.display());
    let mut child = command.spawn().map_err(cannot)?;
    let poller = Poller::new(START_TIMEOUT, POLL_INTERVAL);
    while !state_file(dir).exists() {
        if child.try_wait()?.is_some() || !poller.wait_blocking() {
            let _ = child.kill();
            let _ = child.wait();
            return Err(io::Error::other(files::tail(&log, 1000)));
        }
    }
    Ok(())
}

/// Waits until the session is ready and returns the holder's PID. The wait is needed even for an existing holder,
/// because the command that started it may have been killed before the session was ready.
fn wait_for_holder(dir: &Path) -> io::Result<i32> {
    let poller = Poller::new(START_TIMEOUT, POLL_INTERVAL);
    loop {
        match stead_files::read_json::<State>(&state_file(dir))? {
            Some(state) => return Ok(state.supervisor_pid),
            None if !poller.wait_blocking() => return Err(io::ErrorKind::TimedOut.into()),
            None => {}
        }
    }
}

/// Written by the holder once the session is ready.
#[derive(Serialize, Deserialize)]
struct State {
    supervisor_pid: i32,
}

impl Stored for State {
    const FORMAT: Format = Format::new("session state");
}

fn state_file(dir: &Path) -> PathBuf {
    dir.join("state.json")
}

/// Implements `stead session DIR`: creates the session and holds it until no other process is in it. The process must
/// be single-threaded.
pub fn hold(dir: &Path) -> io::Result<()> {
    let _ = setsid();
    std::env::set_current_dir("/")?;
    let Some(_held) = Lock::take(&dir.join("lock"), files::LOCK_TIMEOUT)? else {
        return Err(io::Error::other("another process holds the session"));
    };
    let _ = fs::remove_file(state_file(dir));
    let scope = Scope::session();
    let is_in_scope = scope.enter(Role::Supervisor);
    RootMapping::current().enter()?;
    sys::unshare_thread(UnshareFlags::NEWNS)?;
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    own_run(&dir.join("run"))?;
    if is_in_scope {
        scope.record_as_session()?;
    }
    let state = State { supervisor_pid: std::process::id() as i32 };
    files::write_json(&state_file(dir), &state, Durability::Volatile)?;
    loop {
        thread::sleep(IDLE_CHECK_INTERVAL);
        if let Some(_nobody_joins) = Lock::take(&dir.join("joining"), Duration::ZERO)?
            && is_last_process()
        {
            return Ok(());
        }
    }
}

/// Mounts a new `/run` that mirrors the host's, except that the [`PRIVATE`] directories are empty.
fn own_run(staging: &Path) -> io::Result<()> {
    files::private_dir(staging)?;
    mount("stead", staging, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"mode=755")?;
    for entry in fs::read_dir("/run")?.flatten() {
        let (from, to) = (entry.path(), staging.join(entry.file_name()));
        if PRIVATE.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let kind = entry.file_type()?;
        // Ignore entries that cannot be mirrored. They belong to other users and are not needed.
        let _ = if kind.is_symlink() {
            rustix::fs::symlinkat(fs::read_link(&from)?, CWD, &to)
        } else {
            let created = if kind.is_dir() { fs::create_dir(&to) } else { File::create(&to).map(drop) };
            created.map_or(Ok(()), |()| mount_bind_recursive(&from, &to))
        };
    }
    for name in PRIVATE {
        fs::create_dir(staging.join(name))?;
    }
    let mark = Path::new(MARK).strip_prefix("/run").unwrap_or(Path::new(MARK));
    File::create(staging.join(mark))?;
    Ok(mount_bind_recursive(staging, "/run")?)
}

/// Returns whether this is the only process in its user namespace.
fn is_last_process() -> bool {
    let namespace = |process: &Path| fs::read_link(process.join("ns/user"));
    let Ok(own) = namespace(Path::new("/proc/self")) else { return false };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let inside = processes
        .filter(|process| process.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit))
        .filter(|process| namespace(&process.path()).is_ok_and(|theirs| theirs == own));
    inside.count() <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<State>("session.");
    }
}
