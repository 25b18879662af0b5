//! Serves a machine's export to its VM with virtiofsd.
//!
//! Both implementations work: the one in Rust, and the one in C that QEMU included up to version 7.2. Read-only entries
//! are read-only mounts in virtiofsd's namespace, so neither implementation has to enforce that.

use crate::{
    Machine, MachineError, export,
    host::{VIRTIOFSD, find_program},
};
use rustix::{process::Signal, thread::UnshareFlags};
use std::{
    ffi::OsString,
    fs,
    fs::File,
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::net::{UnixListener, UnixStream},
    },
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};
use stead_network::session;
use stead_os::{PathContext, Program, user_namespace::RootMapping};
use stead_supervisor::{child::SupervisedChild, files, sys, sys::ChildSetup};

/// The socket's name in the machine's directory. It exists only until the connection has been made.
pub(super) const SOCKET: &str = "virtiofs.sock";
const LOG: &str = "virtiofsd.log";
/// The size at which the log is rotated. It is normally empty.
const MAX_LOG_BYTES: u64 = 1 << 20;
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Implementation {
    Rust,
    C,
}

impl Implementation {
    /// Recognises the output of `virtiofsd --version`.
    fn from_version(output: &str) -> Self {
        if output.starts_with("virtiofsd version ") { Self::C } else { Self::Rust }
    }

    /// Returns the arguments for serving `dir` on an inherited listening socket. Submounts are announced to the guest,
    /// because the entries can be on different filesystems, whose inode numbers would collide.
    fn arguments(self, dir: &Path, listener: i32) -> Vec<OsString> {
        let (options, source): (&[&str], OsString) = match self {
            Self::Rust => (&["--log-level=warn", "--announce-submounts", "--shared-dir"], dir.into()),
            Self::C => {
                let escaped = dir.to_string_lossy().replace('\\', "\\\\").replace(',', "\\,");
                (&["-o", "log_level=warn,announce_submounts", "-o"], format!("source={escaped}").into())
            }
        };
        options.iter().map(OsString::from).chain([source, format!("--fd={listener}").into()]).collect()
    }
}

/// A running virtiofsd. It is killed on drop, and also exits when its connection closes.
#[derive(Debug)]
pub(super) struct Virtiofsd(SupervisedChild);

impl Drop for Virtiofsd {
    fn drop(&mut self) {
        self.0.signal(Signal::KILL);
    }
}

/// Starts virtiofsd, and returns it with the connection for QEMU. Returns `None` if the machine has no mounts.
pub(super) async fn start(vm: &Machine) -> Result<Option<(Virtiofsd, OwnedFd)>, MachineError> {
    let Some(dir) = export::dir(vm) else { return Ok(None) };
    let failed = MachineError::start(&vm.name);
    let program = find_program(VIRTIOFSD.name).ok_or(MachineError::Missing(VIRTIOFSD))?;
    let version = Program::new(&program).arg("--version").timeout(VERSION_TIMEOUT).run();
    let implementation = Implementation::from_version(&version.map_err(MachineError::backend)?.text());
    // A standalone machine is not in a rootless session.
    let user_namespace = RootMapping::unless_root();
    let is_rootless = user_namespace.is_some() || session::is_inside();
    // The C implementation exits unless it can drop these groups, which the user namespace forbids.
    let has_groups = || rustix::process::getgroups().is_ok_and(|groups| !groups.is_empty());
    if implementation == Implementation::C && is_rootless && has_groups() {
        return Err(vm.unsupported(format!(
            "{} is from QEMU 7.2 or older and needs root for `mounts`; run stead as root, or install the \
             separate virtiofsd (1.x) as /usr/local/bin/virtiofsd",
            program.display()
        )));
    }
    let (listener, connection) = connected_socket(&vm.dir).at("create", vm.dir.join(SOCKET))?;
    let (log, messages) = io::pipe().map_err(failed)?;
    files::log_from(log, vm.dir.join(LOG), MAX_LOG_BYTES).at("write", vm.dir.join(LOG))?;
    let mut command = Command::new(&program);
    command.args(implementation.arguments(&dir, listener.as_raw_fd())).env_clear().current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(messages);
    let setup = ChildSetup {
        die_with_parent: true,
        new_session: true,
        // The guest needs its mounts until it has shut down.
        block_termination: true,
        user_namespace,
        unshare: Some(UnshareFlags::NEWNS),
        mounts: export::build(vm)?,
        keep: vec![listener.into()],
        ..Default::default()
    };
    sys::prepare(&mut command, setup).map_err(failed)?;
    let child = SupervisedChild::spawn_on_thread(move || command.spawn()).await;
    let child = child.map_err(|source| MachineError::Exec { exe: program, source })?;
    Ok(Some((Virtiofsd(child), connection.into())))
}

/// Returns a listener with one pending connection, and that connection. Connecting first guarantees that virtiofsd's
/// sandboxed child sees the connection close, even if QEMU never starts.
fn connected_socket(dir: &Path) -> io::Result<(UnixListener, UnixStream)> {
    // The directory's own path may be too long for a socket address.
    let dir = File::open(dir)?;
    let path = format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd());
    stead_os::ignore_missing(fs::remove_file(&path))?;
    let pair = (UnixListener::bind(&path)?, UnixStream::connect(&path)?);
    fs::remove_file(&path)?;
    Ok(pair)
}

/// Returns the end of virtiofsd's log, or `None` if it is empty.
pub(super) fn log_tail(dir: &Path) -> Option<String> {
    let tail = files::tail(&dir.join(LOG), 500);
    (!tail.is_empty()).then(|| format!("virtiofsd: {tail}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_implementation_gets_its_own_arguments() {
        let line = |version| {
            Implementation::from_version(version)
                .arguments(Path::new("/a,b"), 7)
                .join(std::ffi::OsStr::new(" "))
        };
        assert_eq!(
            line("virtiofsd 1.13.2"),
            "--log-level=warn --announce-submounts --shared-dir /a,b --fd=7"
        );
        assert_eq!(
            line("virtiofsd version 7.2.22 (Debian)"),
            "-o log_level=warn,announce_submounts -o source=/a\\,b --fd=7"
        );
    }
}
