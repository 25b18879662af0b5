//! Connects a machine's serial console to Firecracker's standard streams.
//!
//! This module also watches the output for the kernel's halt message. Firecracker has no power-off device, so its
//! process keeps running after the guest shuts down and has to be killed.

use crate::{MachineError, console, machine::Machine};
use rustix::net::{Shutdown, shutdown};
use std::{
    fs, io,
    io::{PipeReader, PipeWriter, Read, Write},
    os::{
        fd::OwnedFd,
        unix::net::{UnixListener, UnixStream},
    },
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};
use tokio::sync::watch;

/// How many bytes of recent output to keep: enough for the kernel's last line.
const TAIL_BYTES: usize = 200;
/// A client that stops reading for this long is disconnected. Firecracker drops output that is not read.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Copies console output until end of file. The returned channel reports whether the last line is the kernel's halt
/// message.
fn copy(mut from: PipeReader, mut to: impl Write + Send + 'static) -> io::Result<watch::Receiver<bool>> {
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

/// A machine's serial console, which lasts across reboots.
#[derive(Debug)]
pub(super) struct Console {
    /// The terminal of a foreground machine. Without it, output goes to the console log and to attached clients.
    terminal: Option<UnixStream>,
    input: PipeReader,
    /// This end stays open, so that Firecracker never sees the end of its input.
    keyboard: PipeWriter,
}

impl Console {
    pub(super) fn new(terminal: Option<OwnedFd>) -> io::Result<Self> {
        let (input, keyboard) = io::pipe()?;
        let terminal = terminal.map(UnixStream::from);
        if let Some(terminal) = &terminal {
            let (from, to) = (terminal.try_clone()?, keyboard.try_clone()?);
            thread::Builder::new().name("keyboard".to_owned()).spawn(move || forward_keys(&from, &to))?;
        }
        Ok(Self { terminal, input, keyboard })
    }

    /// Returns the standard input for a Firecracker process.
    pub(super) fn input(&self) -> io::Result<PipeReader> {
        self.input.try_clone()
    }

    /// Shows the standard output of a Firecracker process. The returned channel reports whether the last line is the
    /// kernel's halt message.
    pub(super) fn show(
        &self,
        vm: &Machine,
        output: PipeReader,
    ) -> Result<(watch::Receiver<bool>, Option<Attachments>), MachineError> {
        let failed = MachineError::start(&vm.name);
        if let Some(terminal) = &self.terminal {
            return Ok((terminal.try_clone().and_then(|to| copy(output, to)).map_err(failed)?, None));
        }
        let attachments = Attachments::listen(&vm.dir, &self.keyboard).map_err(failed)?;
        let screen = Screen { log: console::writer(&vm.name, &vm.dir)?, client: attachments.client.clone() };
        Ok((copy(output, screen).map_err(failed)?, Some(attachments)))
    }
}

impl Drop for Console {
    /// Stops the input thread. The terminal still receives the output that has not been copied yet.
    fn drop(&mut self) {
        let _ = self.terminal.as_ref().map(|terminal| shutdown(terminal, Shutdown::Read));
    }
}

/// Copies input until either side closes. `io::copy` would use splice(2), which locks the pipe while it waits and so
/// blocks Firecracker's reads.
fn forward_keys(mut from: &UnixStream, mut to: &PipeWriter) {
    let mut buffer = [0; 4096];
    while let Ok(n @ 1..) = from.read(&mut buffer) {
        if to.write_all(&buffer[..n]).is_err() {
            return;
        }
    }
}

/// The client that is attached to the console, if any.
#[derive(Debug, Clone, Default)]
struct Client(Arc<Mutex<Option<Arc<UnixStream>>>>);

impl Client {
    fn get(&self) -> MutexGuard<'_, Option<Arc<UnixStream>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn disconnect(&self) {
        let _ = self.get().take().map(|client| shutdown(client, Shutdown::Both));
    }
}

/// Serves [`console::SOCKET`] to one client at a time, until it is dropped.
#[derive(Debug)]
pub(super) struct Attachments {
    listener: UnixListener,
    client: Client,
}

impl Attachments {
    fn listen(dir: &Path, keyboard: &PipeWriter) -> io::Result<Self> {
        let _ = fs::remove_file(dir.join(console::SOCKET));
        let (listener, client) = (console::listen(dir)?, Client::default());
        let (incoming, attached, keyboard) = (listener.try_clone()?, client.clone(), keyboard.try_clone()?);
        thread::Builder::new().name("keyboard".to_owned()).spawn(move || {
            while let Ok((stream, _)) = incoming.accept() {
                let _ = stream.set_write_timeout(Some(WRITE_TIMEOUT));
                let stream = Arc::new(stream);
                *attached.get() = Some(Arc::clone(&stream));
                forward_keys(&stream, &keyboard);
                attached.disconnect();
            }
        })?;
        Ok(Self { listener, client })
    }
}

impl Drop for Attachments {
    fn drop(&mut self) {
        // This makes the thread's `accept` fail.
        let _ = shutdown(&self.listener, Shutdown::Both);
        self.client.disconnect();
    }
}

/// Writes output to the console log and to the attached client.
struct Screen {
    log: PipeWriter,
    client: Client,
}

impl Write for Screen {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let client = self.client.get().clone();
        if let Some(client) = client
            && client.as_ref().write_all(bytes).is_err()
        {
            let _ = shutdown(client, Shutdown::Both);
        }
        self.log.write_all(bytes).map(|()| bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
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

    /// Types through `client`, and checks that the machine's output comes back. Returns what must stay alive.
    fn converse(
        console: &Console,
        vm: &Machine,
        client: impl FnOnce() -> UnixStream,
    ) -> (UnixStream, Option<Attachments>) {
        let (output, mut prints) = io::pipe().unwrap();
        let (halted, attachments) = console.show(vm, output).unwrap();
        let mut client = client();
        client.write_all(b"halt").unwrap();
        let mut typed = [0; 4];
        console.input().unwrap().read_exact(&mut typed).unwrap();
        assert_eq!(&typed, b"halt");
        prints.write_all(b"reboot: Power down\n").unwrap();
        client.read_exact(&mut [0; 19]).unwrap();
        while !*halted.borrow() {
            thread::yield_now();
        }
        (client, attachments)
    }

    fn machine(dir: &Path) -> Machine {
        Machine { dir: dir.to_owned(), ..crate::stored::tests::machine(crate::Accelerator::Kvm) }
    }

    #[test]
    fn terminal_works_in_both_directions_across_reboots() {
        let (mut ours, machines) = UnixStream::pair().unwrap();
        let console = Console::new(Some(machines.into())).unwrap();
        for _ in 0..2 {
            converse(&console, &machine(Path::new("/nowhere")), || ours.try_clone().unwrap());
        }
        drop(console);
        assert_eq!(ours.read(&mut [0; 8]).unwrap(), 0);
    }

    #[test]
    fn attached_client_is_disconnected_when_the_boot_ends() {
        let dir = tempfile::tempdir().unwrap();
        let console = Console::new(None).unwrap();
        for _ in 0..2 {
            let (mut client, attachments) =
                converse(&console, &machine(dir.path()), || console::connect(dir.path()).unwrap());
            drop(attachments);
            assert_eq!(client.read(&mut [0; 8]).unwrap(), 0);
        }
    }
}
