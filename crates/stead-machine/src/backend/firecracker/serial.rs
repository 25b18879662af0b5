//! Connects a machine's serial console to Firecracker's standard streams.
//!
//! This module also watches the output for the kernel's halt message. Firecracker has no power-off device, so its
//! process keeps running after the guest shuts down and has to be killed.

use std::{
    io,
    io::{PipeReader, PipeWriter, Read, Write},
    os::{fd::OwnedFd, unix::net::UnixStream},
    sync::{Arc, Mutex, PoisonError},
    thread,
};
use tokio::sync::watch;

/// How many bytes of recent output to keep: enough for the kernel's last line.
const TAIL_BYTES: usize = 200;

/// Copies console output until end of file. The returned channel reports whether the last line is the kernel's halt
/// message.
pub(super) fn copy(
    mut from: PipeReader,
    mut to: impl Write + Send + 'static,
) -> io::Result<watch::Receiver<bool>> {
    let (halted, is_halted) = watch::channel(false);
    thread::Builder::new().name("serial".to_owned()).spawn(move || {
        let mut buffer = [0; 8192];
        let mut end = Vec::new();
        loop {
            match from.read(&mut buffer) {
                Ok(0) => return,
                Ok(n) => {
                    let _ = to.write_all(&buffer[..n]);
                    end.extend_from_slice(&buffer[..n]);
                    end.drain(..end.len().saturating_sub(TAIL_BYTES));
                    let now = ends_with_halt_message(&end);
                    halted.send_if_modified(|before| std::mem::replace(before, now) != now);
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return,
            }
        }
    })?;
    Ok(is_halted)
}

/// Returns whether the output ends with a message that Linux prints just before it halts (kernel/reboot.c).
fn ends_with_halt_message(end: &[u8]) -> bool {
    let text = String::from_utf8_lossy(end);
    let Some(line) = text.strip_suffix('\n').and_then(|text| text.lines().last()) else { return false };
    let Some((_, message)) = line.split_once("reboot: ") else { return false };
    let message = message.trim_end();
    message == "Power down"
        || message.ends_with("System halted")
        || message.ends_with("System halted instead")
}

/// Forwards console input to the Firecracker process that is currently running. The socket stays open across reboots.
#[derive(Debug)]
pub(super) struct ConsoleSocket {
    socket: UnixStream,
    boot: Arc<Mutex<Option<PipeWriter>>>,
}

impl ConsoleSocket {
    /// Starts a thread that reads `socket` until this value is dropped.
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        let socket = UnixStream::from(socket);
        let boot = Arc::new(Mutex::new(None::<PipeWriter>));
        let (mut from, to) = (socket.try_clone()?, Arc::clone(&boot));
        thread::Builder::new().name("keyboard".to_owned()).spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(n @ 1..) = from.read(&mut buffer) {
                if let Some(boot) = &mut *to.lock().unwrap_or_else(PoisonError::into_inner) {
                    let _ = boot.write_all(&buffer[..n]);
                }
            }
        })?;
        Ok(Self { socket, boot })
    }

    /// Sends all further console input to `boot`, the standard input of the new Firecracker process.
    pub(super) fn connect(&self, boot: PipeWriter) {
        *self.boot.lock().unwrap_or_else(PoisonError::into_inner) = Some(boot);
    }

    /// Returns the stream to which console output is written.
    pub(super) fn output(&self) -> io::Result<UnixStream> {
        self.socket.try_clone()
    }
}

impl Drop for ConsoleSocket {
    /// Closes the socket, which signals end of file to the client and stops the input thread.
    fn drop(&mut self) {
        let _ = self.socket.shutdown(std::net::Shutdown::Both);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn halt_is_detected_from_the_last_line() {
        for halted in [
            "x\r\n[    2.1] reboot: Power down\r\n",
            "reboot: System halted\n",
            "[   12.345678] reboot: Power off not available: System halted instead\r\n",
        ] {
            assert!(ends_with_halt_message(halted.as_bytes()), "{halted}");
        }
        for runs in [
            "",
            "reboot: Power down",
            "reboot: Power down\r\n# ",
            "reboot: Restarting system\n",
            "I say Power down\n",
        ] {
            assert!(!ends_with_halt_message(runs.as_bytes()), "{runs}");
        }
    }

    #[test]
    fn console_works_in_both_directions_across_reboots() {
        let (ours, machines) = UnixStream::pair().unwrap();
        let keyboard = ConsoleSocket::new(machines.into()).unwrap();
        let mut shown = ours.try_clone().unwrap();
        for boot in ["first", "second"] {
            let (mut typed, to) = io::pipe().unwrap();
            keyboard.connect(to);
            (&ours).write_all(boot.as_bytes()).unwrap();
            let mut there = vec![0; boot.len()];
            typed.read_exact(&mut there).unwrap();
            assert_eq!(there, boot.as_bytes());
            let (from, mut prints) = io::pipe().unwrap();
            let halted = copy(from, keyboard.output().unwrap()).unwrap();
            prints.write_all(b"reboot: Power down\n").unwrap();
            let mut there = [0; 19];
            shown.read_exact(&mut there).unwrap();
            while !*halted.borrow() {
                thread::yield_now();
            }
        }
        drop(keyboard);
        assert_eq!(shown.read(&mut [0; 8]).unwrap(), 0);
    }
}
