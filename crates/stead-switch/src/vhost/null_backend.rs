//! A placeholder vhost-user back-end that is used while no switch is running. It is needed because QEMU does not start
//! until a back-end has connected.

use super::{Guest, KickTokens};
use crate::peer;
use rustix::event::{PollFd, PollFlags, epoll, poll};
use std::{io, net::Shutdown, os::unix::net::UnixStream, path::Path, sync::Arc, thread, thread::JoinHandle};

/// Answers vhost-user messages but forwards no frames. Dropping it disconnects, so that a real switch can connect.
#[derive(Debug)]
pub struct NullBackend {
    stream: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl NullBackend {
    /// Connects to the machine that listens at `machine`.
    pub fn connect(machine: &Path) -> io::Result<Self> {
        let stream = peer::connect_machine(machine)?;
        let own = stream.try_clone()?;
        let epoll = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        // This epoll instance is never polled, so kicks are ignored.
        let kick_tokens = KickTokens { epoll, data: [0; 2] };
        let mut guest = Guest::new(stream, kick_tokens);
        let serve = move || {
            while guest.handle_messages().is_ok() {
                // Being interrupted by a signal is harmless.
                let _ = poll(&mut [PollFd::new(guest.stream(), PollFlags::IN)], None);
            }
        };
        let thread = Some(thread::Builder::new().name("vhost-null".to_owned()).spawn(serve)?);
        Ok(Self { stream: own, thread })
    }
}

impl Drop for NullBackend {
    fn drop(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
