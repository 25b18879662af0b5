//! A user's session: a user namespace and a mount namespace in which an ordinary user is root, and may make networks.
//!
//! One process holds both ([`hold`]) while anybody is in them; a command joins at its beginning ([`join`]). Only what is named in
//! `/run/netns` and `/run/stead` is private. The host's own network, files and processes stay what they are.

use crate::{
    files::{self, Durability, Lock},
    sys,
};
use rustix::{
    fs::CWD,
    mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change},
    process::{Pid, PidfdFlags, getegid, geteuid, pidfd_open, setsid},
    thread::{ThreadNameSpaceType, UnshareFlags, move_into_thread_name_spaces},
};
use serde::{Deserialize, Serialize};
use std::{
    fs::{self, File},
    io,
    os::fd::AsFd,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};
use stead_model::format::{Format, Stored};

/// Exists only in a session.
const MARK: &str = "/run/stead/session";
/// What is private in `/run`.
const PRIVATE: [&str; 2] = ["netns", "stead"];
/// Making the namespaces takes milliseconds; the rest is for an overloaded host.
const START_PATIENCE: Duration = Duration::from_secs(10);
/// Pause between two looks at a session that is being made.
const GLANCE: Duration = Duration::from_millis(2);
/// How often its holder looks whether anybody is in it.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Whether this process is in a session.
pub fn is_inside() -> bool {
    Path::new(MARK).exists()
}

/// Joins the session that is kept in `dir`, which `exe` makes if there is none. For a process that has no other thread yet.
///
/// # Errors
/// The kernel gives ordinary users no namespaces, or the directory cannot be used.
pub fn join(exe: &Path, dir: &Path) -> io::Result<()> {
    files::private_dir(dir)?;
    // Its holder does not end meanwhile.
    let _joining = Lock::wait(&dir.join("joining"))?;
    if !files::is_supervised(dir) {
        start(exe, dir)?;
    }
    let holder = made(dir)?;
    let here = std::env::current_dir()?;
    let holder = Pid::from_raw(holder).ok_or(io::ErrorKind::NotFound)?;
    let holder = pidfd_open(holder, PidfdFlags::empty())?;
    move_into_thread_name_spaces(holder.as_fd(), ThreadNameSpaceType::USER | ThreadNameSpaceType::MOUNT)?;
    // The kernel leads to the root of the mount namespace.
    std::env::set_current_dir(here)
}

/// Starts the holder, and waits until the session is made.
fn start(exe: &Path, dir: &Path) -> io::Result<()> {
    let _ = fs::remove_file(state_file(dir));
    let log = dir.join("session.log");
    let mut command = Command::new(exe);
    command.arg("session").arg(dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
    let cannot = |e: io::Error| io::Error::new(e.kind(), format!("cannot run {}: {e}", exe.display()));
    let mut child = command.spawn().map_err(cannot)?;
    let deadline = Instant::now() + START_PATIENCE;
    while !state_file(dir).exists() {
        if child.try_wait()?.is_some() || Instant::now() > deadline {
            let _ = child.kill();
            let _ = child.wait();
            return Err(io::Error::other(files::tail(&log, 1000)));
        }
        thread::sleep(GLANCE);
    }
    Ok(())
}

/// The holder of a session, once that is made: a command may have been killed while it waited for that.
fn made(dir: &Path) -> io::Result<i32> {
    let deadline = Instant::now() + START_PATIENCE;
    loop {
        match stead_files::read_json::<State>(&state_file(dir))? {
            Some(state) => return Ok(state.supervisor_pid),
            None if Instant::now() > deadline => return Err(io::ErrorKind::TimedOut.into()),
            None => thread::sleep(GLANCE),
        }
    }
}

/// Written by the holder when the session is made.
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

/// Body of `stead session DIR`: makes the session and holds it until nobody else is in it. For a process that has no other thread.
///
/// # Errors
/// The kernel refuses a step, or another process holds the session.
pub fn hold(dir: &Path) -> io::Result<()> {
    let _ = setsid();
    std::env::set_current_dir("/")?;
    let Some(_held) = Lock::take(&dir.join("lock"), files::LOCK_PATIENCE)? else {
        return Err(io::Error::other("another process holds the session"));
    };
    let _ = fs::remove_file(state_file(dir));
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    sys::unshare_thread(UnshareFlags::NEWUSER | UnshareFlags::NEWNS)?;
    // Without it, leaving a group could open what is closed to the group (user_namespaces(7)).
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("0 {group} 1"))?;
    mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    own_run(&dir.join("run"))?;
    let state = State { supervisor_pid: std::process::id() as i32 };
    files::write_json(&state_file(dir), &state, Durability::Volatile)?;
    loop {
        thread::sleep(LOOK_EVERY);
        if let Some(_nobody_joins) = Lock::take(&dir.join("joining"), Duration::ZERO)?
            && is_alone()
        {
            return Ok(());
        }
    }
}

/// Puts a `/run` over the host's that has all of it but [`PRIVATE`], which are empty.
fn own_run(staging: &Path) -> io::Result<()> {
    files::private_dir(staging)?;
    mount("stead", staging, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"mode=755")?;
    for entry in fs::read_dir("/run")?.flatten() {
        let (from, to) = (entry.path(), staging.join(entry.file_name()));
        if PRIVATE.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let kind = entry.file_type()?;
        // What cannot be shown is not needed: everything there belongs to others.
        let _ = if kind.is_symlink() {
            rustix::fs::symlinkat(fs::read_link(&from)?, CWD, &to)
        } else {
            let made = if kind.is_dir() { fs::create_dir(&to) } else { File::create(&to).map(drop) };
            made.map_or(Ok(()), |()| mount_bind_recursive(&from, &to))
        };
    }
    for name in PRIVATE {
        fs::create_dir(staging.join(name))?;
    }
    let mark = Path::new(MARK).strip_prefix("/run").unwrap_or(Path::new(MARK));
    File::create(staging.join(mark))?;
    Ok(mount_bind_recursive(staging, "/run")?)
}

/// Whether no other process is in this one's user namespace.
fn is_alone() -> bool {
    let namespace = |process: &Path| fs::read_link(process.join("ns/user"));
    let Ok(own) = namespace(Path::new("/proc/self")) else { return false };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let inside = processes
        .filter(|process| process.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit))
        .filter(|process| namespace(&process.path()).is_ok_and(|theirs| theirs == own));
    inside.count() <= 1
}
