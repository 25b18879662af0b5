//! The external tools that builds use, and helpers for running them.
//!
//! On top of [`stead_os::Program`], this adds line-by-line output and cancellation when another step fails.

use crate::error::Result;
use rustix::process::{Pid, Signal, kill_process};
use std::{
    collections::HashSet,
    io::Read,
    process::{Child, ChildStdout, Command, ExitStatus, Stdio},
    sync::Mutex,
    thread,
    time::Duration,
};
use stead_core::Digest;
use stead_os::{
    Output, Program,
    command::{ignores_ctrl_c, signal_on_parent_death},
};

/// An external program and the Debian package that provides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tool {
    pub name: &'static str,
    pub package: &'static str,
}

pub const MMDEBSTRAP: Tool = Tool { name: "mmdebstrap", package: "mmdebstrap" };
pub const MKSQUASHFS: Tool = Tool { name: "mksquashfs", package: "squashfs-tools" };
pub const UNSQUASHFS: Tool = Tool { name: "unsquashfs", package: "squashfs-tools" };
pub const APT_GET: Tool = Tool { name: "apt-get", package: "apt" };
pub const APT_CACHE: Tool = Tool { name: "apt-cache", package: "apt" };
pub const APT_CONFIG: Tool = Tool { name: "apt-config", package: "apt" };
pub const DPKG_DEB: Tool = Tool { name: "dpkg-deb", package: "dpkg" };
pub const UNSHARE: Tool = Tool { name: "unshare", package: "util-linux" };
pub const QEMU_IMG: Tool = Tool { name: "qemu-img", package: "qemu-utils" };
pub const DEPMOD: Tool = Tool { name: "depmod", package: "kmod" };

pub const MAKE: Tool = Tool { name: "make", package: "make" };
pub const GCC: Tool = Tool { name: "gcc", package: "gcc" };
pub const TAR: Tool = Tool { name: "tar", package: "tar" };

/// The Go toolchain. The version in Debian's package may be too old for some Go modules.
pub const GO: Tool = Tool { name: "go", package: "golang-go" };
pub const UNZIP: Tool = Tool { name: "unzip", package: "unzip" };
pub const SKOPEO: Tool = Tool { name: "skopeo", package: "skopeo" };
pub const CURL: Tool = Tool { name: "curl", package: "curl" };

/// Number of trailing stderr bytes to keep for an error message.
const STDERR_KEPT_BYTES: usize = 64 << 10;
/// Timeout for a tool. Downloading a kernel from a slow mirror can take this long.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3600);

impl Tool {
    /// Returns a command for this tool. It inherits the caller's environment, including proxy settings and TMPDIR.
    pub fn program(self) -> Program {
        with_build_environment(Program::new(self.name)).package(self.package)
    }
}

/// Applies the environment and timeout that all build tools share.
pub fn with_build_environment(program: Program) -> Program {
    // mksquashfs rejects its timestamp options if SOURCE_DATE_EPOCH is set. Tools that need the variable set it
    // explicitly.
    program.inherit_env().env_remove("SOURCE_DATE_EPOCH").env("LC_ALL", "C.UTF-8").timeout(TIMEOUT)
}

/// Runs a program to completion and returns its output. The program is interrupted if this process dies.
pub fn output(program: &Program) -> Result<Output> {
    Ok(program.run_with(interrupt_on_parent_death)?)
}

/// Starts a program with the given stdio.
pub fn spawn(program: &Program, stdin: Stdio, stdout: Stdio, stderr: Stdio) -> Result<Child> {
    let mut command = program.command()?;
    Ok(command
        .stdin(stdin)
        .stdout(stdout)
        .stderr(stderr)
        .spawn()
        .map_err(|e| program.io_error("start", e))?)
}

/// Converts a non-zero exit status into an error that includes the end of stderr.
pub fn check(program: &Program, status: ExitStatus, stderr: &[u8]) -> Result<()> {
    if status.success() { Ok(()) } else { Err(program.failed(status, stderr, b"").into()) }
}

/// Tracks the child processes of one build, so that they can be interrupted when another step fails. Also deduplicates
/// work within the build.
#[derive(Debug, Default)]
pub struct Canceller {
    running: Mutex<Running>,
    done: Mutex<HashSet<Digest>>,
}

#[derive(Debug, Default)]
struct Running {
    cancelled: bool,
    pids: HashSet<Pid>,
}

impl Canceller {
    fn running(&self) -> std::sync::MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Interrupts all running programs and their descendants, and any program that is started later.
    pub fn cancel(&self) {
        let mut running = self.running();
        running.cancelled = true;
        for pid in &running.pids {
            interrupt(*pid);
        }
    }

    pub fn is_cancelled(&self) -> bool {
        self.running().cancelled
    }

    /// Runs `act` unless it has already succeeded for the same key in this build.
    pub fn once(&self, key: &Digest, act: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut done = self.done.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if !done.contains(key) {
            act()?;
            done.insert(key.clone());
        }
        Ok(())
    }

    /// Runs a program to completion, and returns its exit status and the end of its stderr.
    ///
    /// `read` receives stdout, and `each` receives the lines of stderr. The program is interrupted by
    /// [`Canceller::cancel`] or if this process dies.
    pub fn run(
        &self,
        program: &Program,
        read: impl FnOnce(ChildStdout) -> Result<()>,
        each: impl FnMut(&str) + Send,
    ) -> Result<(ExitStatus, Vec<u8>)> {
        self.run_with_death_signal(interrupt_signal(), program, read, each)
    }

    /// Like [`Canceller::run`], but sends the signal `end` to the program if this process dies. This is needed for
    /// `make`, which forwards only SIGTERM to its children.
    pub fn run_with_death_signal(
        &self,
        end: Signal,
        program: &Program,
        read: impl FnOnce(ChildStdout) -> Result<()>,
        each: impl FnMut(&str) + Send,
    ) -> Result<(ExitStatus, Vec<u8>)> {
        let mut command = program.command()?;
        signal_on_parent_death(end, &mut command);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|e| program.io_error("start", e))?;
        let pid = Pid::from_child(&child);
        {
            let mut running = self.running();
            running.pids.insert(pid);
            if running.cancelled {
                interrupt(pid);
            }
        }
        let stdout = child.stdout.take().expect("piped");
        let stderr = child.stderr.take().expect("piped");
        let (read, stderr_tail) = thread::scope(|scope| {
            let stderr_tail = scope.spawn(move || drain_lines(stderr, each));
            let read = read(stdout);
            if read.is_err() {
                interrupt(pid);
            }
            (read, stderr_tail.join().unwrap_or_default())
        });
        // Remove the PID from the set before calling `wait`, because the kernel may reuse the PID afterwards.
        self.running().pids.remove(&pid);
        let status = child.wait().map_err(|e| program.io_error("wait for", e))?;
        read?;
        Ok((status, stderr_tail))
    }
}

/// Returns SIGINT, or SIGTERM if the programs that this process starts ignore SIGINT.
fn interrupt_signal() -> Signal {
    if ignores_ctrl_c() { Signal::TERM } else { Signal::INT }
}

/// Interrupts a process and all its descendants. The descendants are included because an interrupted `go` command
/// still waits for its compilers.
///
/// The processes stay in Stead's process group, so that Ctrl-C in a terminal reaches them directly.
fn interrupt(pid: Pid) {
    let _ = kill_process(pid, interrupt_signal());
    let tasks = std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).into_iter().flatten();
    for task in tasks.flatten() {
        let children = std::fs::read_to_string(task.path().join("children")).unwrap_or_default();
        let children = children.split_whitespace().filter_map(|c| Pid::from_raw(c.parse().ok()?));
        children.for_each(interrupt);
    }
}

/// Interrupts the program if the thread that started it exits first, for example when this process dies.
fn interrupt_on_parent_death(command: &mut Command) {
    signal_on_parent_death(interrupt_signal(), command);
}

/// Reads stderr to EOF, calling `each` for every line. Returns the end of the output.
pub fn drain_lines(mut reader: impl Read, mut each: impl FnMut(&str)) -> Vec<u8> {
    let mut kept: Vec<u8> = Vec::new();
    let mut line: Vec<u8> = Vec::new();
    let mut buf = [0; 8 << 10];
    while let Ok(n) = reader.read(&mut buf) {
        if n == 0 {
            break;
        }
        kept.extend_from_slice(&buf[..n]);
        if kept.len() > 2 * STDERR_KEPT_BYTES {
            kept.drain(..kept.len() - STDERR_KEPT_BYTES);
        }
        for byte in &buf[..n] {
            if *byte == b'\n' || *byte == b'\r' {
                each(&String::from_utf8_lossy(&line));
                line.clear();
            } else if line.len() < STDERR_KEPT_BYTES {
                line.push(*byte);
            }
        }
    }
    if !line.is_empty() {
        each(&String::from_utf8_lossy(&line));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ImageError;
    use std::os::unix::process::ExitStatusExt;

    fn sh(script: &str) -> Program {
        Tool { name: "sh", package: "dash" }.program().args(["-c", script])
    }

    #[test]
    fn errors_name_the_package_or_the_last_lines() {
        let missing = Tool { name: "stead-no-such-program", package: "some-package" }.program();
        let e = output(&missing).unwrap_err();
        assert_eq!(e.to_string(), "stead-no-such-program is not installed");
        assert!(matches!(e, ImageError::ToolMissing { package, .. } if package == "some-package"));
        let e = output(&sh("echo one >&2; echo two >&2; exit 3")).unwrap_err();
        assert!(e.to_string().ends_with("exit 3 failed (exit status: 3): one\ntwo"), "{e}");
    }

    #[test]
    fn cancel_interrupts_running_and_later_programs() {
        let sleeps = sh("echo up >&2; exec sleep 600");
        let canceller = Canceller::default();
        let (status, stderr_tail) = canceller.run(&sleeps, |_| Ok(()), |_| canceller.cancel()).unwrap();
        let signal = Some(interrupt_signal().as_raw());
        assert_eq!((status.signal(), &stderr_tail[..]), (signal, &b"up\n"[..]));
        let (status, _) = canceller.run(&sleeps, |_| Ok(()), |_| ()).unwrap();
        assert_eq!(status.signal(), signal);

        // This program waits for its children, as Go does for its compilers.
        let waits = sh("trap : INT TERM; sh -c 'echo up >&2; exec sleep 600'; exit 3");
        let canceller = Canceller::default();
        let (status, _) = canceller.run(&waits, |_| Ok(()), |_| canceller.cancel()).unwrap();
        assert_eq!(status.code(), Some(3));
    }

    /// Repeats the previous test in a process that ignores SIGINT.
    #[test]
    fn cancel_works_in_a_background_job() {
        let mut job = Command::new("sh");
        job.args(["-c", r#""$0" cancel_interrupts_running_and_later_programs & wait $!"#]);
        let output = job.arg(std::env::current_exe().unwrap()).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    }

    #[test]
    fn drains_by_line() {
        let mut seen = Vec::new();
        drain_lines(&b"a\nb\rc"[..], |l| seen.push(l.to_owned()));
        assert_eq!(seen, ["a", "b", "c"]);
    }
}
