//! Starts a command in a new session, attached to pipes or a pseudo-terminal, and performs its I/O.

use bytes::Bytes;
use rustix::{
    fs::{Access, OFlags, access, fcntl_getfl, fcntl_setfl},
    io::Errno,
    process::{Pid, ioctl_tiocsctty, setsid, umask},
    pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt},
    termios::{InputModes, OptionalActions, Winsize, tcgetattr, tcgetpgrp, tcsetattr, tcsetwinsize},
};
use std::{
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::process::CommandExt,
    },
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Mutex, PoisonError},
    time::Duration,
};
use stead_init::services::assertions::protect_assertions;
use stead_init::sys::{
    async_fd::register,
    reaper::{Exit, Reaper},
};
use stead_spec::{
    agent::{ExecExit, ExecRequest, TerminalSize},
    faults::Watch,
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::oneshot,
    time::timeout,
};

/// Bytes per read: the most that one frame holds.
const CHUNK: usize = 64 * 1024;
/// How long to wait for the last terminal output after the command exits. The output can be late, because it passes
/// through a kernel worker thread.
const TTY_GRACE: Duration = Duration::from_millis(100);
/// Upper bound on the terminal output that the kernel buffers: 64 KiB (tty_buffer.c) plus 4 KiB in the line discipline,
/// rounded up.
const TTY_CAPACITY: usize = 128 * 1024;
/// The base environment of every command.
const ENVIRONMENT: [(&str, &str); 5] = [
    ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
    ("HOME", "/root"),
    ("USER", "root"),
    ("LOGNAME", "root"),
    ("LANG", "C.UTF-8"),
];
/// Ctrl-D, the terminal's end-of-file character.
const END_OF_INPUT: u8 = 4;

pub struct Started {
    pub pid: Pid,
    pub exit: oneshot::Receiver<Exit>,
    pub channel: Channel,
    /// Never waited for here; the reaper collects the exit status.
    pub _child: Child,
}

/// A command's stdin, stdout and stderr.
pub enum Channel {
    Pipes { stdin: Mutex<Option<std::sync::Arc<Pipe>>>, stdout: Pipe, stderr: Pipe },
    Tty(Pipe),
}

/// One end of a pipe, or the master side of a pseudo-terminal.
pub struct Pipe {
    fd: AsyncFd<OwnedFd>,
    grace: Duration,
}

/// Starts the requested command.
///
/// # Errors
/// Returns the exit status to report: 127 if the command is not found, 126 for any other failure.
pub fn start(request: &ExecRequest, reaper: &Reaper) -> Result<Started, ExecExit> {
    let failure = |error: String| ExecExit { code: 126, error: Some(error) };
    let [program, arguments @ ..] = request.command.as_slice() else {
        return Err(failure("the command is empty".to_owned()));
    };
    if let Some(key) = request.environment.keys().find(|k| k.is_empty() || k.contains('=')) {
        return Err(failure(format!("invalid environment variable name {key:?}")));
    }
    let cwd = match &request.cwd {
        Some(cwd) if Path::new(cwd).is_dir() => cwd,
        Some(cwd) => return Err(failure(format!("cannot change directory to {cwd:?}: no such directory"))),
        None if access("/root", Access::EXEC_OK).is_ok() => "/root",
        None => "/",
    };
    let mut command = Command::new(program);
    command.args(arguments).env_clear().envs(ENVIRONMENT).current_dir(cwd);
    if request.tty.is_some() {
        command.env("TERM", "xterm-256color");
    }
    command.envs(&request.environment);
    if let Some(file) = request.environment.get(Watch::ASSERTIONS_VARIABLE) {
        protect_assertions(Path::new(file)).map_err(|e| failure(format!("cannot create {file}: {e}")))?;
    }
    run(command, request.tty, reaper).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => ExecExit { code: 127, error: Some(format!("{program:?} not found")) },
        _ => failure(format!("cannot run {program:?}: {e}")),
    })
}

fn run(mut command: Command, tty: Option<TerminalSize>, reaper: &Reaper) -> io::Result<Started> {
    let master = match tty {
        Some(size) => {
            let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
            let master = openpt(flags)?;
            grantpt(&master)?;
            unlockpt(&master)?;
            tcsetwinsize(&master, winsize(size))?;
            let slave = ioctl_tiocgptpeer(&master, flags)?;
            // Without IUTF8, backspace would erase only one byte of a multi-byte character.
            let mut modes = tcgetattr(&slave)?;
            modes.input_modes |= InputModes::IUTF8;
            tcsetattr(&slave, OptionalActions::Now, &modes)?;
            command.stdin(slave.try_clone()?).stdout(slave.try_clone()?).stderr(slave);
            Some(master)
        }
        None => {
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            None
        }
    };
    let terminal = tty.is_some();
    // SAFETY: the closure only makes async-signal-safe system calls (setsid, ioctl, umask), and neither allocates nor
    // takes a lock. The standard library has already set up file descriptor 0 as the child's stdin.
    #[allow(unsafe_code)]
    unsafe {
        command.pre_exec(move || {
            setsid()?;
            if terminal {
                ioctl_tiocsctty(rustix::stdio::stdin())?;
            }
            umask(rustix::fs::Mode::from_raw_mode(0o022));
            Ok(())
        });
    }
    let mut running = reaper.spawn(&mut command)?;
    // `command` holds the slave side open, which would prevent EOF on the master.
    drop(command);
    let channel = match master {
        Some(master) => Channel::Tty(Pipe::new(master, TTY_GRACE)?),
        None => {
            let missing = || io::Error::other("the command has no pipes");
            let stdin = OwnedFd::from(running.child.stdin.take().ok_or_else(missing)?);
            let stdout = OwnedFd::from(running.child.stdout.take().ok_or_else(missing)?);
            let stderr = OwnedFd::from(running.child.stderr.take().ok_or_else(missing)?);
            Channel::Pipes {
                stdin: Mutex::new(Some(Pipe::new(stdin, Duration::ZERO)?.into())),
                stdout: Pipe::new(stdout, Duration::ZERO)?,
                stderr: Pipe::new(stderr, Duration::ZERO)?,
            }
        }
    };
    Ok(Started { pid: running.pid, exit: running.exit, channel, _child: running.child })
}

fn winsize(size: TerminalSize) -> Winsize {
    Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 }
}

impl Channel {
    pub fn stdout(&self) -> &Pipe {
        match self {
            Self::Pipes { stdout, .. } => stdout,
            Self::Tty(master) => master,
        }
    }
    pub fn stderr(&self) -> Option<&Pipe> {
        match self {
            Self::Pipes { stderr, .. } => Some(stderr),
            Self::Tty(_) => None,
        }
    }
    /// Writes to the command's stdin, waiting while the pipe is full.
    pub async fn write_stdin(&self, data: &[u8]) -> io::Result<()> {
        match self {
            Self::Tty(master) => master.write_all(data).await,
            Self::Pipes { stdin, .. } => {
                let pipe = stdin.lock().unwrap_or_else(PoisonError::into_inner).clone();
                let result = match &pipe {
                    Some(pipe) => pipe.write_all(data).await,
                    None => Err(io::ErrorKind::BrokenPipe.into()),
                };
                if result.is_err() {
                    stdin.lock().unwrap_or_else(PoisonError::into_inner).take();
                }
                result
            }
        }
    }
    /// Signals end of input. Returns whether more input can follow, which is only true for a terminal.
    pub async fn close_stdin(&self) -> bool {
        match self {
            Self::Tty(master) => master.write_all(&[END_OF_INPUT]).await.is_ok(),
            Self::Pipes { stdin, .. } => {
                stdin.lock().unwrap_or_else(PoisonError::into_inner).take();
                false
            }
        }
    }
    pub fn resize(&self, size: TerminalSize) {
        if let Self::Tty(master) = self {
            let _ = tcsetwinsize(&master.fd, winsize(size));
        }
    }
    /// Returns the terminal's foreground process group.
    pub fn foreground(&self) -> Option<Pid> {
        match self {
            Self::Tty(master) => tcgetpgrp(&master.fd).ok(),
            Self::Pipes { .. } => None,
        }
    }
}

impl Pipe {
    fn new(fd: OwnedFd, grace: Duration) -> io::Result<Self> {
        fcntl_setfl(&fd, fcntl_getfl(&fd)? | OFlags::NONBLOCK)?;
        Ok(Self { fd: register(fd, Interest::READABLE | Interest::WRITABLE)?, grace })
    }

    fn read_now(fd: &OwnedFd) -> io::Result<Bytes> {
        let mut buffer = [0; CHUNK];
        match rustix::io::retry_on_intr(|| rustix::io::read(fd, &mut buffer)) {
            Ok(n) => Ok(Bytes::copy_from_slice(buffer.get(..n).unwrap_or_default())),
            // EIO means that the last process has closed the slave side.
            Err(Errno::IO) => Ok(Bytes::new()),
            Err(e) => Err(e.into()),
        }
    }

    /// Returns the size of the kernel's buffer, in bytes.
    pub fn capacity(&self) -> usize {
        rustix::pipe::fcntl_getpipe_size(&self.fd).unwrap_or(TTY_CAPACITY)
    }

    /// Reads the next bytes, or an empty buffer at EOF. Cancel-safe.
    pub async fn read(&self) -> io::Result<Bytes> {
        loop {
            let mut guard = self.fd.readable().await?;
            if let Ok(result) = guard.try_io(|fd| Self::read_now(fd.get_ref())) {
                return result;
            }
        }
    }

    /// Reads output left after the leader has exited, or an empty buffer if there is none. Calls `read` directly,
    /// because the event loop's readiness may be stale.
    pub async fn read_remaining(&self) -> io::Result<Bytes> {
        match Self::read_now(self.fd.get_ref()) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock && !self.grace.is_zero() => {
                timeout(self.grace, self.read()).await.unwrap_or(Ok(Bytes::new()))
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(Bytes::new()),
            other => other,
        }
    }

    async fn write_all(&self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let mut guard = self.fd.writable().await?;
            match guard.try_io(|fd| Ok(rustix::io::write(fd.as_fd(), data)?)) {
                Ok(Ok(n)) => data = data.get(n..).unwrap_or_default(),
                Ok(Err(e)) if e.kind() == io::ErrorKind::Interrupted => {}
                Ok(Err(e)) => return Err(e),
                Err(_) => {}
            }
        }
        Ok(())
    }
}
