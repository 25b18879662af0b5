//! Serves the serial console of a foreground machine on a Unix socket, for `--console socket:PATH`.

use std::{
    fs, io,
    io::Write,
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::Duration,
};
use stead_os::{PathContext, PathError, unix_listener};

/// Bytes of recent output that are replayed to a new client.
const SCROLLBACK_BYTES: usize = 4096;
/// A client that stops reading for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The console socket. Its file is removed on drop.
#[derive(Debug)]
pub struct ConsoleSocket {
    path: PathBuf,
    listener: UnixListener,
    screen: Screen,
}

/// A writer that sends the machine's output to the connected client, if any.
#[derive(Debug, Clone, Default)]
pub struct Screen(Arc<Mutex<ScreenState>>);

#[derive(Debug, Default)]
struct ScreenState {
    client: Option<UnixStream>,
    scrollback: Vec<u8>,
}

impl ConsoleSocket {
    /// Creates the socket, which only its owner can access. A stale socket at `path` is replaced.
    pub fn listen(path: &Path) -> Result<Self, PathError> {
        if unix_listener::is_stale(path) {
            fs::remove_file(path).at("remove", path)?;
        }
        let listener = unix_listener::private(path, 1)?;
        listener.set_nonblocking(false).at("create a socket at", path)?;
        Ok(Self { path: path.to_owned(), listener, screen: Screen::default() })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the writer for the machine's output.
    pub fn screen(&self) -> Screen {
        self.screen.clone()
    }

    /// Accepts clients one at a time in a background thread and copies their input to `keyboard`, until the machine
    /// exits.
    pub fn forward_input(&self, mut keyboard: impl Write + Send + 'static) -> io::Result<()> {
        let (listener, screen) = (self.listener.try_clone()?, self.screen.clone());
        let serve = move || {
            for client in listener.incoming().flatten() {
                let Ok(mut typed) = client.try_clone() else { continue };
                screen.attach(client);
                let ended = io::copy(&mut typed, &mut keyboard);
                screen.detach();
                if ended.is_err_and(|e| e.kind() == io::ErrorKind::BrokenPipe) {
                    return;
                }
            }
        };
        thread::Builder::new().name("keyboard".to_owned()).spawn(serve).map(drop)
    }
}

impl Drop for ConsoleSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Screen {
    fn attach(&self, mut client: UnixStream) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = client.set_write_timeout(Some(WRITE_TIMEOUT));
        if client.write_all(&state.scrollback).is_ok() {
            state.client = Some(client);
        }
    }
    fn detach(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).client = None;
    }
}

impl Write for Screen {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_gone = state.client.as_mut().is_some_and(|client| client.write_all(bytes).is_err());
        if is_gone && let Some(client) = state.client.take() {
            // This also unblocks the thread that reads from the client.
            let _ = client.shutdown(std::net::Shutdown::Both);
        }
        state.scrollback.extend_from_slice(bytes);
        let excess = state.scrollback.len().saturating_sub(SCROLLBACK_BYTES);
        state.scrollback.drain(..excess);
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn client_sees_scrollback_and_can_type() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("c");
        drop(UnixListener::bind(&path).unwrap());
        let served = ConsoleSocket::listen(&path).unwrap();
        assert!(ConsoleSocket::listen(&path).is_err());
        let (mut typed, keyboard) = UnixStream::pair().unwrap();
        served.forward_input(keyboard).unwrap();
        let mut screen = served.screen();
        screen.write_all(b"login: ").unwrap();
        for name in [b"ann", b"bob"] {
            let mut client = UnixStream::connect(&path).unwrap();
            let mut seen = [0; 7];
            client.read_exact(&mut seen).unwrap();
            assert_eq!(&seen, b"login: ");
            client.write_all(name).unwrap();
            let mut got = [0; 3];
            typed.read_exact(&mut got).unwrap();
            assert_eq!(&got, name);
        }
        drop(served);
        assert!(!path.exists());
    }
}
