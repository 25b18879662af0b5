//! Copies one direction of a TCP connection. Bulk data moves through a pipe, and is never copied to userspace.

use rustix::{
    io::Errno,
    net::{Shutdown, shutdown},
    pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice},
};
use std::{io, os::fd::OwnedFd, time::Duration};
use tokio::{
    io::Interest,
    net::TcpStream,
    sync::{Semaphore, SemaphorePermit},
    task::coop::consume_budget,
    time::timeout,
};

/// A read that fills this buffer starts the use of a pipe.
const BUFFER_BYTES: usize = 8 << 10;
const PIPE_BYTES: usize = 512 << 10;
/// An idle connection gives up its pipe after this time.
const IDLE: Duration = Duration::from_millis(100);

/// Limits the pipes of the process, because they take descriptors and count towards the user's limit on pipe memory.
static PIPES: Semaphore = Semaphore::const_new(16);

struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    _permit: SemaphorePermit<'static>,
}

/// Copies until `from` has ended, and then closes `to` for writing.
pub(crate) async fn copy(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    let (mut buffer, mut pipe) = (Vec::with_capacity(BUFFER_BYTES), None::<Pipe>);
    loop {
        consume_budget().await;
        if pipe.is_some() && timeout(IDLE, from.readable()).await.is_err() {
            pipe = None;
        }
        from.readable().await?;
        if let Some(pipe) = &pipe
            && pipe.pass(from, to).await?
        {
            continue;
        }
        // Unlike splice(2), a read also gets past urgent data.
        buffer.clear();
        match from.try_read_buf(&mut buffer) {
            Ok(0) => {
                return match shutdown(to, Shutdown::Write) {
                    Ok(()) | Err(Errno::NOTCONN) => Ok(()),
                    Err(error) => Err(error.into()),
                };
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        }
        let mut rest = &buffer[..];
        while !rest.is_empty() {
            rest = &rest[to.async_io(Interest::WRITABLE, || Ok(rustix::io::write(to, rest)?)).await?..];
        }
        if pipe.is_none() && buffer.len() >= BUFFER_BYTES {
            pipe = Pipe::new();
        }
    }
}

impl Pipe {
    /// Returns `None` if no more pipes are available.
    fn new() -> Option<Self> {
        let _permit = PIPES.try_acquire().ok()?;
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
        // The user's limit on the memory of pipes can refuse this.
        let _ = fcntl_setpipe_size(&writer, PIPE_BYTES);
        Some(Self { reader, writer, _permit })
    }

    /// Passes on the data that has arrived. Returns whether there was any.
    async fn pass(&self, from: &TcpStream, to: &TcpStream) -> io::Result<bool> {
        let mut left = match splice(from, None, &self.writer, None, PIPE_BYTES, SpliceFlags::NONBLOCK) {
            Ok(0) | Err(Errno::AGAIN) => return Ok(false),
            moved => moved?,
        };
        while left > 0 {
            let send = || Ok(splice(&self.reader, None, to, None, left, SpliceFlags::NONBLOCK)?);
            left -= to.async_io(Interest::WRITABLE, send).await?;
        }
        Ok(true)
    }
}
