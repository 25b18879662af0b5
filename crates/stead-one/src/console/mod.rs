//! A VM's console: a VNC server that shows a terminal running a command in the instance.
//!
//! This module starts and stops the console. The server ([`serve`]) is a separate process, because it must outlive the
//! script that starts it. It exits when its instance stops. A running server is detected by the file lock that it
//! holds, because a PID file could be stale. See [`rfb`] for the protocol, [`screen`] for terminal emulation and
//! rendering, and [`keys`] for keyboard input.

mod keys;
mod rfb;
pub mod screen;
mod serve;

/// The parser of a VNC client's messages, exported for fuzzing.
pub mod parsers {
    pub use super::rfb::{ClientMessage, PixelFormat, ProtocolError, minor_version, parse_message};
}

pub use serve::serve;

use crate::{
    context::Context, disks::HostPaths, document::Graphics, engine::Engine, ids::InstanceName, lxdrc::Lxdrc,
};
use rustix::{
    fs::{FlockOperation, flock},
    process::{Pid, Signal, kill_process},
};
use serde::{Deserialize, Serialize};
use std::{
    fs,
    fs::File,
    io,
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr},
    os::unix::{fs::OpenOptionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};
use stead_core::{
    Failure,
    format::{self, Format, Stored},
};
use stead_incus::Endpoint;
use stead_os::poll::poll_until_blocking;

/// How long to wait for a new console to start listening or report an error.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait after SIGTERM before sending SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The configuration of a console process. It is stored in a file that only root can read.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    pub instance: String,
    /// Path of the engine's Unix socket.
    pub socket: PathBuf,
    pub listen: IpAddr,
    pub port: u16,
    /// The VNC password. With `None`, clients connect without authentication.
    pub password: Option<String>,
    /// The command to run in the instance, with its arguments.
    pub command: Vec<String>,
    /// Screen width in pixels.
    pub width: u16,
    /// Screen height in pixels.
    pub height: u16,
    /// The command is stopped after this many seconds without keyboard input. 0 disables the timeout.
    pub timeout_s: u32,
}

impl Stored for Spec {
    const FORMAT: Format = Format::implicit("console spec");
}

impl std::fmt::Debug for Spec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Spec")
            .field("instance", &self.instance)
            .field("port", &self.port)
            .finish_non_exhaustive()
    }
}

impl Failure for ConsoleError {}

#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    #[error("cannot write the console's files to {}", .path.display())]
    Prepare {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot spawn the console process for {instance}")]
    Spawn {
        instance: InstanceName,
        #[source]
        source: io::Error,
    },
    /// The process exited or timed out before it started listening.
    #[error("the console for {instance} failed to start: {output}")]
    NotReady {
        instance: InstanceName,
        /// The contents of the console's log.
        output: String,
    },
}

#[derive(Debug, thiserror::Error)]
#[error(
    "console disabled: {listen}:{port} would accept remote connections without a password (set \
     GRAPHICS/PASSWD or LISTEN=127.0.0.1 in the template, or :allow_no_password: in lxdrc)"
)]
struct PasswordRequired {
    listen: IpAddr,
    port: u16,
}

/// Builds the console configuration from the VM's GRAPHICS section and lxdrc.
///
/// # Errors
/// Fails if the console would accept remote connections without a password and lxdrc does not allow that.
fn spec(
    rc: &Lxdrc,
    socket: &Path,
    name: &InstanceName,
    graphics: &Graphics,
) -> Result<Spec, PasswordRequired> {
    let listen = graphics.listen.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    let password = graphics.password.clone();
    if password.is_none() && !listen.is_loopback() && !rc.vnc.allow_no_password {
        return Err(PasswordRequired { listen, port: graphics.port });
    }
    let command = graphics.command.as_deref().unwrap_or(&rc.vnc.command);
    Ok(Spec {
        instance: name.to_string(),
        socket: socket.to_owned(),
        listen,
        port: graphics.port,
        password,
        command: command.split_whitespace().map(str::to_owned).collect(),
        width: rc.vnc.width,
        height: rc.vnc.height,
        timeout_s: rc.vnc.timeout_s,
    })
}

/// Starts the console of a running instance, replacing any existing console.
///
/// Returns warnings for the VM's log. If the console is disabled because it has no password, that is a warning rather
/// than an error, because the VM can run without a console.
pub fn start(
    context: &Context,
    paths: &HostPaths,
    rc: &Lxdrc,
    engine: &Engine,
    name: &InstanceName,
    graphics: &Graphics,
) -> Result<Vec<String>, ConsoleError> {
    stop(paths, name);
    let Endpoint::Unix(socket) = engine.client.endpoint() else { return Ok(Vec::new()) };
    let spec = match spec(rc, socket, name, graphics) {
        Ok(spec) => spec,
        Err(reason) => return Ok(vec![reason.to_string()]),
    };
    let directory = directory(paths, name);
    let prepare_error = |source| ConsoleError::Prepare { path: directory.clone(), source };
    let file = directory.join("spec.json");
    let log = (|| {
        fs::create_dir_all(&directory)?;
        let _ = fs::remove_file(&file);
        let mut out = File::options().write(true).create_new(true).mode(0o600).open(&file)?;
        out.write_all(&serde_json::to_vec(&format::encode(&spec)?)?)?;
        File::options().write(true).create(true).truncate(true).mode(0o600).open(directory.join("log"))
    })()
    .map_err(prepare_error)?;
    let spawn_error = |source| ConsoleError::Spawn { instance: name.clone(), source };
    let mut command = Command::new(&context.program);
    command
        .args(["one", "console"])
        .arg(&directory)
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::null())
        // OpenNebula waits for EOF on the script's output, so the console must not inherit it.
        .stdout(Stdio::piped())
        .stderr(log)
        .process_group(0);
    tracing::debug!("running {} one console {}", context.program.display(), directory.display());
    let mut child = command.spawn().map_err(spawn_error)?;
    let mut ready = [0; 1];
    let mut stdout = child.stdout.take();
    // The child writes one byte once it is listening. If it fails, it exits without writing.
    let is_ready = stdout
        .as_mut()
        .is_some_and(|out| wait_readable(out, START_TIMEOUT) && out.read_exact(&mut ready).is_ok());
    if !is_ready {
        let _ = child.kill();
        let _ = child.wait();
        let output = fs::read_to_string(directory.join("log")).unwrap_or_default();
        return Err(ConsoleError::NotReady {
            instance: name.clone(),
            output: output.trim().replace('\n', " "),
        });
    }
    Ok(Vec::new())
}

fn wait_readable(fd: &impl std::os::fd::AsFd, limit: Duration) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let mut fds = [PollFd::new(fd, PollFlags::IN)];
    let timespec = Timespec { tv_sec: limit.as_secs() as i64, tv_nsec: 0 };
    poll(&mut fds, Some(&timespec)).is_ok_and(|n| n > 0)
}

/// Stops the instance's console, if there is one, and removes its files.
pub fn stop(paths: &HostPaths, name: &InstanceName) {
    let directory = directory(paths, name);
    let lock = directory.join("lock");
    for signal in [Signal::TERM, Signal::KILL] {
        let Some(pid) = lock_holder(&lock) else { break };
        if let Some(process) = Pid::from_raw(pid) {
            let _ = kill_process(process, signal);
        }
        poll_until_blocking(STOP_TIMEOUT, POLL_INTERVAL, || lock_holder(&lock).is_none().then_some(()));
    }
    let _ = fs::remove_dir_all(&directory);
}

/// Returns the PID of the process that holds the lock, or `None` if the lock is free.
fn lock_holder(lock: &Path) -> Option<i32> {
    let file = File::options().read(true).write(true).open(lock).ok()?;
    if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
        return None;
    }
    fs::read_to_string(lock).ok()?.trim().parse().ok()
}

fn directory(paths: &HostPaths, name: &InstanceName) -> PathBuf {
    paths.runtime_dir(name).join("console")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graphics(xml: &str) -> Graphics {
        let text = format!(
            "<VM><ID>7</ID><TEMPLATE><GRAPHICS><TYPE>vnc</TYPE><PORT>5907</PORT>{xml}</GRAPHICS></TEMPLATE></VM>"
        );
        crate::document::read(&text).unwrap().0.graphics.unwrap()
    }

    #[test]
    fn remote_access_requires_a_password() {
        let name = "one-7".parse().unwrap();
        let mut rc = Lxdrc::default();
        let build = |rc: &Lxdrc, xml: &str| spec(rc, Path::new("/s"), &name, &graphics(xml));
        assert!(build(&rc, "").is_err());
        assert!(build(&rc, "<LISTEN>0.0.0.0</LISTEN>").is_err());
        assert!(build(&rc, "<LISTEN>127.0.0.1</LISTEN>").is_ok());
        let with = build(&rc, "<PASSWD>x y</PASSWD><COMMAND>/bin/sh -l</COMMAND>").unwrap();
        assert_eq!(with.command, ["/bin/sh", "-l"]);
        assert!(!format!("{with:?}").contains("x y"));
        rc.vnc.allow_no_password = true;
        assert_eq!(build(&rc, "").unwrap().command, ["/bin/login"]);
    }

    #[test]
    fn stored_documents_open() {
        stead_testkit::released::assert_opens::<Spec>("one-console.");
    }
}
