//! Connects to the Unix socket of a program that has only just started.

use crate::poll::Poller;
use rustix::fs::{Mode, OFlags};
use std::{io, os::fd::AsRawFd, path::Path, time::Duration};
use tokio::{net::UnixStream, time::Instant};

/// Delay between attempts. Programs create their sockets within milliseconds of starting.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Connects to a Unix socket, retrying until `deadline`. The path may exceed the 107-byte limit of `sockaddr_un`.
///
/// # Errors
/// Returns the error from the last attempt.
pub async fn connect(socket: &Path, deadline: Instant) -> io::Result<UnixStream> {
    let name = socket.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let dir = socket.parent().filter(|d| !d.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // Refer to the socket's directory through /proc/self/fd, which keeps the path short.
    let dir = rustix::fs::open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let path = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name);
    let poller = Poller::new(deadline.saturating_duration_since(Instant::now()), RETRY_DELAY);
    poller.retry(|| UnixStream::connect(&path), |_| true).await
}
