//! Connects a machine's serial console either to `console.log` in its directory or to the terminal of this process.

use crate::MachineError;
use rustix::event::{PollFd, PollFlags, poll};
use std::{
    fs::File,
    io,
    io::{PipeWriter, Read, Write},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    thread,
    thread::JoinHandle,
    time::Duration,
};
use stead_supervisor::files;

/// The size at which the console log is rotated. The current and rotated logs together use at most twice this much disk
/// space.
const MAX_BYTES: u64 = 16 << 20;
/// How many bytes of console output an error includes.
const TAIL_BYTES: u64 = 1000;

/// How many bytes of recent console output are searched for a kernel panic.
const PANIC_SEARCH_BYTES: u64 = 32 << 10;

/// The interactive console's socket, in the machine's directory.
pub(crate) const SOCKET: &str = "console.sock";

/// Returns the path of the console log in a machine's directory.
pub fn path(dir: &Path) -> PathBuf {
    dir.join("console.log")
}

/// Connects to the console of the running machine in `dir`. The console serves one client at a time, and other clients
/// wait until it is free.
///
/// # Errors
/// Fails if the machine is not running, or with [`io::ErrorKind::NotFound`] if its backend has no interactive console.
pub fn connect(dir: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(socket_path(&File::open(dir)?))
}

/// Creates the socket that [`connect`] connects to, for a VMM that does not create it itself.
pub(crate) fn listen(dir: &Path) -> io::Result<UnixListener> {
    UnixListener::bind(socket_path(&File::open(dir)?))
}

/// Returns the socket's path through /proc, because the full path may be too long for a socket address.
fn socket_path(dir: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd())
}

/// Returns a pipe whose data is appended to the console log until all its writers are closed.
pub(crate) fn writer(name: &str, dir: &Path) -> Result<PipeWriter, MachineError> {
    let open = || {
        let (console, writer) = io::pipe()?;
        files::log_from(console, path(dir), MAX_BYTES)?;
        Ok(writer)
    };
    open().map_err(MachineError::start(name))
}

/// Returns the end of the console log, for use in an error message.
pub(crate) fn tail(dir: &Path) -> String {
    files::tail(&path(dir), TAIL_BYTES)
}

/// The start of Linux's kernel panic message.
const PANIC: &[u8] = b"Kernel panic - not syncing";

/// Returns whether the recent console log of a background machine contains a kernel panic.
pub fn has_panicked(dir: &Path) -> bool {
    files::tail(&path(dir), PANIC_SEARCH_BYTES).contains(&*String::from_utf8_lossy(PANIC))
}

/// The serial console of a foreground machine. It stays connected across reboots.
#[derive(Debug)]
pub struct Terminal {
    /// The machine's end of the socket pair. Each boot gets a duplicate.
    machine: OwnedFd,
    host: UnixStream,
    /// The reader thread takes this lock before each read and holds it until the bytes are scanned, so
    /// [`Self::saw_panic`] cannot miss any output.
    seen: Arc<Mutex<PanicScanner>>,
    reader: JoinHandle<()>,
}

/// Scans console output for a kernel panic.
#[derive(Debug, Default)]
struct PanicScanner {
    /// The last bytes of output, kept to match a [`PANIC`] message that spans two reads.
    end: Vec<u8>,
    panicked: bool,
}

impl PanicScanner {
    fn scan(&mut self, bytes: &[u8]) {
        self.end.extend_from_slice(bytes);
        self.panicked |= self.end.windows(PANIC.len()).any(|w| w == PANIC);
        self.end.drain(..self.end.len().saturating_sub(PANIC.len() - 1));
    }
}

impl Terminal {
    /// Creates a console that copies its output to `output`. If writing fails, further output is discarded and the
    /// machine keeps running.
    pub fn new(mut output: impl Write + Send + 'static) -> io::Result<Self> {
        let (host, machine) = UnixStream::pair()?;
        let seen = Arc::new(Mutex::new(PanicScanner::default()));
        let (mut from, to) = (host.try_clone()?, Arc::clone(&seen));
        let read = move || {
            let mut buffer = [0; 8192];
            let mut lost = false;
            loop {
                // Wait for data without holding the lock.
                let _ = poll(&mut [PollFd::new(&from, PollFlags::IN)], None);
                let n = {
                    let mut seen = to.lock().unwrap_or_else(PoisonError::into_inner);
                    match from.read(&mut buffer) {
                        Ok(0) => return,
                        Ok(n) => {
                            seen.scan(&buffer[..n]);
                            n
                        }
                        Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                        Err(_) => return,
                    }
                };
                lost = lost || output.write_all(&buffer[..n]).and_then(|()| output.flush()).is_err();
            }
        };
        let reader = thread::Builder::new().name("console".to_owned()).spawn(read)?;
        Ok(Self { machine: machine.into(), host, seen, reader })
    }

    /// Returns a writer for console input.
    pub fn keyboard(&self) -> io::Result<impl Write + Send + use<>> {
        self.host.try_clone()
    }

    /// Returns the machine's end of the console, for one boot.
    pub(crate) fn machine_end(&self) -> io::Result<OwnedFd> {
        self.machine.try_clone()
    }

    /// Returns whether the kernel has panicked, after scanning all output printed so far.
    pub(crate) fn saw_panic(&self) -> bool {
        loop {
            let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
            if seen.panicked || rustix::io::ioctl_fionread(&self.host).is_ok_and(|unread| unread == 0) {
                return seen.panicked;
            }
            drop(seen);
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits until all output of an exited machine has been written.
    pub fn finish(self) {
        drop(self.machine);
        let _ = self.reader.join();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_is_detected_across_reads() {
        for pieces in [&["a Kernel panic - not syncing: b"][..], &["Kernel pan", "ic - not sync", "ing"]] {
            let shown = Arc::new(Mutex::new(Vec::new()));
            let terminal = Terminal::new(Shared(Arc::clone(&shown))).unwrap();
            let mut machine = UnixStream::from(terminal.machine_end().unwrap());
            machine.write_all(b"Kernel panic - syncing").unwrap();
            assert!(!terminal.saw_panic());
            for piece in pieces {
                machine.write_all(piece.as_bytes()).unwrap();
            }
            assert!(terminal.saw_panic());
            terminal.keyboard().unwrap().write_all(b"typed").unwrap();
            let mut typed = [0; 5];
            machine.read_exact(&mut typed).unwrap();
            assert_eq!(&typed, b"typed");
            drop(machine);
            terminal.finish();
            let all = format!("Kernel panic - syncing{}", pieces.concat());
            assert_eq!(*shown.lock().unwrap(), all.as_bytes());
        }
    }

    struct Shared(Arc<Mutex<Vec<u8>>>);
    impl Write for Shared {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
}
