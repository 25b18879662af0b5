//! Runs external programs with a fixed environment, no stdin, a timeout and an output limit. Errors include the end of
//! the program's output.
//!
//! Arguments are passed as a vector and never through a shell, so they need no quoting.

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{OFlags, fcntl_getfl, fcntl_setfl},
    io::Errno,
    process::{
        Pid, PidfdFlags, Signal, chdir, chroot, kill_process_group, pidfd_open,
        set_parent_process_death_signal,
    },
};
use std::{
    ffi::{CString, OsStr, OsString},
    fmt, io,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::{ffi::OsStrExt, fs::PermissionsExt, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

/// Makes the child ignore SIGINT if this process handles or ignores that signal. After Ctrl-C, this process then
/// decides when the child exits.
///
/// The child can still prompt on the terminal, as ssh does. Moving it to its own process group would prevent that.
pub fn share_ctrl_c(command: &mut Command) {
    // SAFETY: `signal` is async-signal-safe and installs no handler here. Until exec, the child has its parent's signal
    // handlers.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(|| {
            if libc::signal(libc::SIGINT, libc::SIG_IGN) == libc::SIG_DFL {
                libc::signal(libc::SIGINT, libc::SIG_DFL);
            }
            Ok(())
        });
    }
}

/// Sets the signal that the program receives when the thread that started it exits.
pub fn signal_on_parent_death(signal: Signal, command: &mut Command) {
    let act = move || set_parent_process_death_signal(Some(signal)).map_err(io::Error::from);
    // SAFETY: only async-signal-safe calls are allowed between fork and exec. The closure makes one direct system call;
    // it does not allocate, lock or touch libc state.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(act);
    }
}

/// Returns whether this process ignores SIGINT, as a background job of a shell script does. Its children inherit that.
pub fn ignores_ctrl_c() -> bool {
    // SAFETY: all zeros is a valid `sigaction`. Without a new action, the call only writes the current one to it.
    #[allow(unsafe_code)]
    unsafe {
        let mut current: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGINT, std::ptr::null(), &raw mut current);
        current.sa_sigaction == libc::SIG_IGN
    }
}

/// The search path for programs. It includes the sbin directories, which a user's `PATH` often lacks.
pub const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The default timeout, which is ample for programs that only change metadata.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// The default limit on stdout.
const DEFAULT_OUTPUT_BYTES: usize = 4 << 20;
/// Number of trailing stderr bytes to keep.
const STDERR_BYTES: usize = 64 << 10;
/// Maximum number of output lines in an error.
const SHOWN_LINES: usize = 12;
/// Maximum number of output characters in an error.
const SHOWN_CHARS: usize = 2000;
/// Maximum length of the command line in an error. Some programs take a hundred arguments.
const SHOWN_LINE_CHARS: usize = 200;
/// How long to wait for a killed program to exit. It takes longer only if it is stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// An error from running a program.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("{program} is not installed{}", package.map(|p| format!("; install the package {p}")).unwrap_or_default())]
    Missing {
        program: String,
        /// The Debian package that provides the program.
        package: Option<&'static str>,
    },
    /// The program exists but could not be started or monitored.
    #[error("cannot {operation} {program}")]
    Io {
        /// A verb that completes "cannot ...", such as `start` or `read the output of`.
        operation: &'static str,
        program: String,
        #[source]
        source: io::Error,
    },
    /// The program exited with a failure status or was killed by a signal.
    #[error("{command} failed ({status}){}", after_colon(output))]
    Failed {
        /// The command line.
        command: String,
        /// Exit code or signal.
        status: String,
        /// The last lines of output.
        output: String,
    },
    /// The program exceeded its timeout and was killed.
    #[error("{command} timed out after {} s and was killed{}", after.as_secs_f32(), after_colon(output))]
    TimedOut {
        /// The command line.
        command: String,
        /// The timeout.
        after: Duration,
        /// The last lines of output.
        output: String,
    },
    /// The program exceeded its output limit and was killed.
    #[error("{command} printed more than {limit_bytes} bytes and was killed")]
    OutputTooLarge {
        /// The command line.
        command: String,
        limit_bytes: usize,
    },
}

fn after_colon(output: &str) -> String {
    if output.is_empty() { String::new() } else { format!(": {output}") }
}

/// A command to run. Unlike [`Command`], it can be cloned, compared and shown in a plan.
///
/// ```
/// let ext4 = stead_os::Program::new("mkfs.ext4").package("e2fsprogs").args(["-q", "/dev/vdb"]);
/// assert_eq!(ext4.argv(), ["mkfs.ext4", "-q", "/dev/vdb"]);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    name: OsString,
    package: Option<&'static str>,
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    inherit: bool,
    removed: Vec<OsString>,
    root: Option<PathBuf>,
    directory: Option<PathBuf>,
    accepted: Vec<i32>,
    timeout: Duration,
    output_bytes: usize,
}

/// The output of a successful program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    /// The exit code: 0, or one allowed by [`Program::accept`].
    pub code: i32,
    pub stdout: Vec<u8>,
    /// The last 64 KiB of stderr.
    pub stderr: Vec<u8>,
}

impl Output {
    /// Returns stdout as text, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }
}

impl Program {
    /// Creates a command. `name` is looked up in [`PATH`] and then in this process's `PATH`, unless it contains a
    /// slash.
    pub fn new(name: impl Into<OsString>) -> Self {
        Self {
            name: name.into(),
            package: None,
            arguments: Vec::new(),
            environment: Vec::new(),
            inherit: false,
            removed: Vec::new(),
            root: None,
            directory: None,
            accepted: vec![0],
            timeout: DEFAULT_TIMEOUT,
            output_bytes: DEFAULT_OUTPUT_BYTES,
        }
    }
    /// Sets the Debian package to suggest if the program is missing.
    #[must_use]
    pub fn package(mut self, package: &'static str) -> Self {
        self.package = Some(package);
        self
    }
    #[must_use]
    pub fn arg(mut self, argument: impl Into<OsString>) -> Self {
        self.arguments.push(argument.into());
        self
    }
    #[must_use]
    pub fn args(mut self, arguments: impl IntoIterator<Item = impl Into<OsString>>) -> Self {
        self.arguments.extend(arguments.into_iter().map(Into::into));
        self
    }
    /// Sets an environment variable. By default the environment contains only `PATH` and `LC_ALL=C`.
    #[must_use]
    pub fn env(mut self, key: impl Into<OsString>, value: impl Into<OsString>) -> Self {
        self.environment.push((key.into(), value.into()));
        self
    }
    /// Inherits the caller's environment, such as proxy settings and TMPDIR. `PATH` and `LC_ALL` are still overridden.
    #[must_use]
    pub fn inherit_env(mut self) -> Self {
        self.inherit = true;
        self
    }
    /// Removes a variable from the inherited environment.
    #[must_use]
    pub fn env_remove(mut self, key: impl Into<OsString>) -> Self {
        self.removed.push(key.into());
        self
    }
    /// Looks up the program under `root` and runs it chrooted there.
    #[must_use]
    pub fn root(mut self, root: impl Into<PathBuf>) -> Self {
        self.root = Some(root.into());
        self
    }
    /// Sets the working directory. The default is `/`.
    #[must_use]
    pub fn directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.directory = Some(directory.into());
        self
    }
    /// Treats this exit code as success, in addition to 0.
    #[must_use]
    pub fn accept(mut self, code: i32) -> Self {
        self.accepted.push(code);
        self
    }
    /// Sets the time after which the program is killed. The default is 300 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
    /// Sets the amount of stdout after which the program is killed. The default is 4 MiB.
    #[must_use]
    pub fn output_limit(mut self, bytes: usize) -> Self {
        self.output_bytes = bytes;
        self
    }

    /// Returns the argument vector, including the program name.
    pub fn argv(&self) -> Vec<String> {
        std::iter::once(&self.name)
            .chain(&self.arguments)
            .map(|part| part.to_string_lossy().into_owned())
            .collect()
    }

    /// Returns the command line for messages, truncated if it is long.
    pub fn line(&self) -> String {
        let mut line = self.argv().join(" ");
        if let Some((end, _)) = line.char_indices().nth(SHOWN_LINE_CHARS) {
            line.truncate(end);
            line.push('…');
        }
        line
    }

    /// Returns a [`Command`] with the environment set up and stdin closed, for callers that manage the process
    /// themselves.
    ///
    /// # Errors
    /// Returns [`CommandError::Missing`] if the program is not installed.
    pub fn command(&self) -> Result<Command, CommandError> {
        tracing::debug!("running {}", redact_urls(&self.argv().join(" ")));
        let root = self.root.as_deref();
        let missing = || CommandError::Missing { program: self.name(), package: self.package };
        let mut command = Command::new(find_in(root, &self.name).ok_or_else(missing)?);
        command.arg0(&self.name).args(&self.arguments);
        if !self.inherit {
            command.env_clear();
        }
        for key in &self.removed {
            command.env_remove(key);
        }
        if let Some(root) = root {
            let root =
                CString::new(root.as_os_str().as_bytes()).map_err(|e| self.io_error("start", e.into()))?;
            // SAFETY: only async-signal-safe calls are allowed between fork and exec. The closure makes two system
            // calls with C strings that were built before the fork; it does not allocate or lock.
            #[allow(unsafe_code)]
            unsafe {
                command.pre_exec(move || {
                    chroot(root.as_c_str())?;
                    Ok(chdir(c"/")?)
                });
            }
        }
        command.env("PATH", PATH).env("LC_ALL", "C");
        command.envs(self.environment.iter().map(|(k, v)| (k, v)));
        command.current_dir(self.directory.as_deref().unwrap_or(Path::new("/"))).stdin(Stdio::null());
        Ok(command)
    }

    /// Runs the program and waits for it to exit. Background processes that it starts keep running and are not waited
    /// for.
    ///
    /// # Errors
    /// Any exit code other than 0 or an accepted one is an error.
    pub fn run(&self) -> Result<Output, CommandError> {
        self.run_with(|_| {})
    }

    /// Like [`Program::run`], but lets `change` adjust the [`Command`] first, for example to add a pre-exec hook.
    pub fn run_with(&self, change: impl FnOnce(&mut Command)) -> Result<Output, CommandError> {
        let mut command = self.command()?;
        // Use a new process group, so that killing the program also kills its children.
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        // Ctrl-C does not reach that group. A quick program ends by itself, and starts faster without the hook.
        if self.timeout > DEFAULT_TIMEOUT {
            signal_on_parent_death(Signal::TERM, &mut command);
        }
        change(&mut command);
        let mut child = command.spawn().map_err(|e| self.io_error("start", e))?;
        let watched = Monitor::new(&child, self.output_bytes)
            .and_then(|mut watch| Ok((watch.run_until(&child, Instant::now() + self.timeout)?, watch)));
        let (end, watch) = match watched {
            Ok(done) => done,
            Err(e) => {
                kill(&mut child);
                return Err(self.io_error("read the output of", e));
            }
        };
        match end {
            Outcome::Exited => {}
            Outcome::OutputTooLarge => {
                kill(&mut child);
                return Err(CommandError::OutputTooLarge {
                    command: self.line(),
                    limit_bytes: self.output_bytes,
                });
            }
            Outcome::TimedOut => {
                kill(&mut child);
                let output = output_tail(&watch.stderr, &watch.stdout);
                return Err(CommandError::TimedOut { command: self.line(), after: self.timeout, output });
            }
        }
        let status = child.wait().map_err(|e| self.io_error("wait for", e))?;
        match status.code() {
            Some(code) if self.accepted.contains(&code) => {
                Ok(Output { code, stdout: watch.stdout, stderr: watch.stderr })
            }
            _ => Err(self.failed(status, &watch.stderr, &watch.stdout)),
        }
    }

    /// Builds the error for a failed run, for callers that manage the process themselves.
    pub fn failed(&self, status: impl fmt::Display, stderr: &[u8], stdout: &[u8]) -> CommandError {
        CommandError::Failed {
            command: self.line(),
            status: status.to_string(),
            output: output_tail(stderr, stdout),
        }
    }

    pub fn name(&self) -> String {
        self.name.to_string_lossy().into_owned()
    }

    /// Builds the error for a program that could not be started or monitored.
    pub fn io_error(&self, operation: &'static str, source: io::Error) -> CommandError {
        CommandError::Io { operation, program: self.name(), source }
    }
}

/// Looks up a program in [`PATH`] and then in this process's `PATH`. A name with a slash is used as a path.
pub fn find(name: impl AsRef<OsStr>) -> Option<PathBuf> {
    find_in(None, name.as_ref())
}

/// Like [`find`], but searches this process's `PATH` first. Use it when users commonly install a newer version of the
/// program than the system provides.
pub fn find_preferring_user_path(name: impl AsRef<OsStr>) -> Option<PathBuf> {
    let own = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs = std::env::split_paths(&own).filter(|dir| dir.is_absolute());
    dirs.find_map(|dir| find(dir.join(name.as_ref()))).or_else(|| find(name))
}

/// Like [`find`], but searches under `root`. The result is the path as seen from inside that root.
fn find_in(root: Option<&Path>, name: &OsStr) -> Option<PathBuf> {
    let executable = |path: &Path| match root {
        None => path.metadata().is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0),
        // Do not follow symlinks, because an absolute target would resolve outside the root.
        Some(root) => path
            .strip_prefix("/")
            .is_ok_and(|path| root.join(path).symlink_metadata().is_ok_and(|m| !m.is_dir())),
    };
    if name.as_encoded_bytes().contains(&b'/') {
        return Some(PathBuf::from(name)).filter(|path| executable(path));
    }
    let own = std::env::var_os("PATH").unwrap_or_default();
    let own = std::env::split_paths(&own).filter(|dir| dir.is_absolute());
    PATH.split(':').map(PathBuf::from).chain(own).map(|dir| dir.join(name)).find(|path| executable(path))
}

/// Returns the last lines of stderr, or of stdout if stderr is empty.
pub fn output_tail(stderr: &[u8], stdout: &[u8]) -> String {
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    let text = Some(text(stderr)).filter(|t| !t.is_empty()).unwrap_or_else(|| text(stdout));
    let lines: Vec<&str> = text.lines().map(str::trim_end).filter(|l| !l.is_empty()).collect();
    let last = lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n");
    let skipped = last.chars().count().saturating_sub(SHOWN_CHARS);
    last.chars().skip(skipped).collect()
}

/// Kills a program and its process group.
fn kill(child: &mut Child) {
    let pid = Pid::from_child(child);
    let _ = kill_process_group(pid, Signal::KILL);
    let _ = child.kill();
    let deadline = Instant::now() + KILL_TIMEOUT;
    if let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty()) {
        let mut fds = [PollFd::new(&pidfd, PollFlags::IN)];
        while matches!(poll(&mut fds, Some(&time_until(deadline))), Err(Errno::INTR)) {}
    }
    // A program that is stuck in the kernel is left to become a zombie.
    let _ = child.try_wait();
}

fn time_until(deadline: Instant) -> Timespec {
    let left = deadline.saturating_duration_since(Instant::now());
    Timespec { tv_sec: left.as_secs().try_into().unwrap_or(i64::MAX), tv_nsec: left.subsec_nanos().into() }
}

/// Why monitoring a program stopped.
enum Outcome {
    Exited,
    TimedOut,
    OutputTooLarge,
}

/// Collects the output of a running program.
struct Monitor {
    pidfd: rustix::fd::OwnedFd,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    limit_bytes: usize,
}

impl Monitor {
    fn new(child: &Child, limit_bytes: usize) -> io::Result<Self> {
        for pipe in pipes(child).into_iter().flatten() {
            fcntl_setfl(pipe, fcntl_getfl(pipe)? | OFlags::NONBLOCK)?;
        }
        let pidfd = pidfd_open(Pid::from_child(child), PidfdFlags::empty())?;
        Ok(Self { pidfd, stdout: Vec::new(), stderr: Vec::new(), limit_bytes })
    }

    /// Reads output until the program exits or exceeds a limit. Uses poll(2), because the caller may be in a namespace
    /// where it cannot create threads.
    fn run_until(&mut self, child: &Child, deadline: Instant) -> io::Result<Outcome> {
        let [mut stdout, mut stderr] = pipes(child);
        loop {
            let (exited, timed_out) = {
                let mut fds = vec![PollFd::new(&self.pidfd, PollFlags::IN)];
                fds.extend(stdout.iter().chain(&stderr).map(|pipe| PollFd::new(pipe, PollFlags::IN)));
                match poll(&mut fds, Some(&time_until(deadline))) {
                    Err(Errno::INTR) => continue,
                    Err(e) => return Err(e.into()),
                    // Check for exit before reading, so that the pipes then hold all remaining output.
                    Ok(ready) => (!fds[0].revents().is_empty(), ready == 0),
                }
            };
            // Read one byte past the limit to detect that it was exceeded.
            read_available(&mut stdout, &mut self.stdout, self.limit_bytes.saturating_add(1))?;
            if self.stdout.len() > self.limit_bytes {
                return Ok(Outcome::OutputTooLarge);
            }
            // Keep only the end of stderr.
            read_available(&mut stderr, &mut self.stderr, usize::MAX)?;
            let excess = self.stderr.len().saturating_sub(STDERR_BYTES);
            self.stderr.drain(..excess);
            if exited {
                return Ok(Outcome::Exited);
            }
            if timed_out || Instant::now() >= deadline {
                return Ok(Outcome::TimedOut);
            }
        }
    }
}

fn pipes(child: &Child) -> [Option<BorrowedFd<'_>>; 2] {
    [child.stdout.as_ref().map(AsFd::as_fd), child.stderr.as_ref().map(AsFd::as_fd)]
}

/// Appends the available data to `into`, up to `most` bytes in total, and sets `pipe` to `None` at EOF. Reads at most
/// one pipe buffer per call, so that a program with endless output cannot delay the timeout check.
fn read_available(pipe: &mut Option<BorrowedFd<'_>>, into: &mut Vec<u8>, most: usize) -> io::Result<()> {
    /// The default maximum capacity of a pipe on Linux.
    const PIPE_BYTES: usize = 1 << 20;
    let mut buffer = [0; 16 << 10];
    let mut round = 0;
    while let Some(fd) = pipe
        && into.len() < most
        && round < PIPE_BYTES
    {
        let capacity = (most - into.len()).min(buffer.len());
        match rustix::io::read(*fd, &mut buffer[..capacity]) {
            Ok(0) => *pipe = None,
            Ok(n) => {
                into.extend_from_slice(&buffer[..n]);
                round += n;
            }
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => break,
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

/// Removes the credentials and the query from every URL in a command line.
fn redact_urls(line: &str) -> String {
    let redact = |word: &str| {
        let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
        let authority = rest.split(['/', '?']).next().unwrap_or(rest);
        let rest = &rest[authority.rfind('@').map_or(0, |at| at + 1)..];
        format!("{scheme}://{}", rest.split('?').next().unwrap_or(rest))
    };
    line.split(' ').map(redact).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(script: &str) -> Program {
        Program::new("sh").args(["-c", script])
    }

    #[test]
    fn a_program_gets_its_arguments_and_a_fixed_environment() {
        let out = sh("printf '%s|' \"$@\"; pwd; env | sort").args(["x", "a b", "$HOME", ""]).run().unwrap();
        let text = out.text();
        let mut lines = text.lines();
        assert_eq!(lines.next(), Some("a b|$HOME||/"));
        let environment: Vec<&str> =
            lines.filter(|l| !l.starts_with("PWD=") && !l.starts_with("_=")).collect();
        assert_eq!(environment, ["LC_ALL=C", &format!("PATH={PATH}")]);
        let out = Program::new("env").env("LC_ALL", "C.UTF-8").env("A", "1").run().unwrap().text();
        assert!(out.contains("LC_ALL=C.UTF-8\n") && out.contains("A=1\n") && !out.contains("LC_ALL=C\n"));
        let cargo = Program::new("env").inherit_env().run().unwrap().text();
        assert!(cargo.contains("CARGO_MANIFEST_DIR=") && cargo.contains(&format!("PATH={PATH}\n")));
        let less = Program::new("env").inherit_env().env_remove("CARGO_MANIFEST_DIR").run().unwrap().text();
        assert!(!less.contains("CARGO_MANIFEST_DIR=") && less.contains("LC_ALL=C\n"), "{less}");
    }

    #[test]
    fn failures_show_the_command_its_end_and_its_last_output() {
        let error = sh("echo out; echo one >&2; echo two >&2; exit 3").run().unwrap_err().to_string();
        assert_eq!(
            error,
            "sh -c echo out; echo one >&2; echo two >&2; exit 3 failed (exit status: 3): one\ntwo"
        );
        let error = sh("echo only out; exit 1").run().unwrap_err().to_string();
        assert!(error.ends_with("failed (exit status: 1): only out"), "{error}");
        assert_eq!(sh("exit 3").accept(3).run().unwrap().code, 3);
        let error = sh("kill -9 $$").run().unwrap_err().to_string();
        assert!(error.ends_with("failed (signal: 9 (SIGKILL))"), "{error}");
        let long = sh("i=0; while [ $i -lt 40 ]; do echo line $i >&2; i=$((i+1)); done; exit 1");
        let Err(CommandError::Failed { output, .. }) = long.run() else { panic!() };
        assert!(output.starts_with("line 28\n") && output.ends_with("line 39"), "{output}");
        let many = Program::new("x").args(["äöü"; 100]).line();
        assert!(many.starts_with("x äöü äöü") && many.ends_with('…'), "{many}");
        assert_eq!(many.chars().count(), SHOWN_LINE_CHARS + 1);
    }

    #[test]
    fn a_missing_program_names_its_package() {
        let missing = Program::new("stead-no-such-program");
        assert_eq!(missing.run().unwrap_err().to_string(), "stead-no-such-program is not installed");
        assert_eq!(
            missing.package("some-package").run().unwrap_err().to_string(),
            "stead-no-such-program is not installed; install the package some-package"
        );
        assert!(matches!(Program::new("/etc/passwd").run(), Err(CommandError::Missing { .. })));
        assert!(find("sh").is_some_and(|p| p.ends_with("sh")) && find("/no/sh").is_none());
        assert!(
            find_preferring_user_path("sh").is_some_and(|p| p.ends_with("sh"))
                && find_preferring_user_path("stead-no-such-program").is_none()
        );
        let error = sh("true").directory("/no/such/directory").run().unwrap_err();
        assert!(matches!(error, CommandError::Io { operation: "start", .. }), "{error:?}");
    }

    #[test]
    fn programs_of_a_tree_are_found_in_it() {
        let tree = tempfile::tempdir().unwrap();
        let found = |name: &str| find_in(Some(tree.path()), name.as_ref());
        std::fs::create_dir_all(tree.path().join("usr/sbin/dir")).unwrap();
        std::os::unix::fs::symlink("/usr/sbin/there", tree.path().join("usr/sbin/link")).unwrap();
        assert_eq!(found("link"), Some("/usr/sbin/link".into()));
        assert_eq!(found("/usr/sbin/link"), Some("/usr/sbin/link".into()));
        assert_eq!((found("sh"), found("dir")), (None, None));
        let missing = Program::new("sh").root(tree.path()).package("dash").run().unwrap_err();
        assert_eq!(missing.to_string(), "sh is not installed; install the package dash");
    }

    /// Runs a script that never exits, and returns the timeout that was used and the resulting error. On a busy host
    /// the script may time out before it prints anything, in which case it is run again with a longer timeout.
    fn time_out_after_output(script: &str) -> (f64, CommandError) {
        let run = |seconds| sh(script).timeout(Duration::from_secs_f64(seconds)).run().unwrap_err();
        [0.5, 4.5, 60.5]
            .into_iter()
            .map(|seconds| (seconds, run(seconds)))
            .find(|(_, error)| !matches!(error, CommandError::TimedOut { output, .. } if output.is_empty()))
            .expect("the script prints before the longest timeout")
    }

    #[test]
    fn output_is_complete_up_to_the_limit() {
        let out = sh("head -c 300000 /dev/zero; head -c 300000 /dev/zero >&2").run().unwrap();
        assert_eq!((out.stdout.len(), out.stderr.len()), (300_000, STDERR_BYTES));
        assert_eq!(sh("printf 12345").output_limit(5).run().unwrap().stdout, b"12345");
        let error = sh("yes").output_limit(5).run().unwrap_err();
        assert!(matches!(error, CommandError::OutputTooLarge { limit_bytes: 5, .. }), "{error:?}");
        // This would never return without the bound on each read.
        let (_, error) = time_out_after_output("yes >&2");
        assert!(
            matches!(&error, CommandError::TimedOut { output, .. } if output.ends_with("y\ny")),
            "{error:?}"
        );
    }

    #[test]
    fn timeout_kills_the_program_and_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("pid");
        let script = format!("sleep 1000 & echo $! >{}; echo waiting >&2; wait", file.display());
        let (seconds, error) = time_out_after_output(&script);
        let expected = format!("timed out after {seconds} s and was killed: waiting");
        assert!(error.to_string().ends_with(&expected), "{error}");
        let pid = std::fs::read_to_string(file).unwrap();
        let ended = || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
            stat.is_empty() || stat.contains(") Z ")
        };
        while !ended() {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn a_background_process_is_not_waited_for() {
        // The background process holds the pipes open.
        let out = sh("sleep 1000 & echo $!").run().unwrap();
        let pid: i32 = out.text().trim().parse().unwrap();
        rustix::process::kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    }

    #[test]
    fn run_with_adjusts_the_command() {
        let out = sh("echo $0 $1").run_with(|c| {
            c.args(["zero", "one"]);
        });
        let out = out.unwrap();
        assert_eq!(out.text(), "zero one\n");
    }

    #[test]
    fn logged_urls_have_no_credentials_or_queries() {
        let line = "get https://me:p@ss@host/a@b?token=1 docker://host/app@sha256:1 a@b";
        assert_eq!(redact_urls(line), "get https://host/a@b docker://host/app@sha256:1 a@b");
    }
}
