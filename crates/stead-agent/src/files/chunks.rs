//! Connects the blocking code that packs and unpacks archives to the channel of a request or a response.

use bytes::{Buf, Bytes, BytesMut};
use std::{
    io::{self, Read, Write},
    time::Duration,
};
use tokio::{runtime::Handle, sync::mpsc, time::timeout};

const CHUNK_BYTES: usize = 256 << 10;

/// An error ends a transfer, so that the receiver does not take a truncated archive for a complete one.
pub type Chunk = io::Result<Bytes>;

pub struct ChunkWriter {
    runtime: Handle,
    chunks: mpsc::Sender<Chunk>,
    stall_timeout: Duration,
    buffer: BytesMut,
}

impl ChunkWriter {
    /// Call this on the runtime. A write fails if the receiver takes no chunk for `stall_timeout`.
    pub fn new(chunks: mpsc::Sender<Chunk>, stall_timeout: Duration) -> Self {
        Self { runtime: Handle::current(), chunks, stall_timeout, buffer: BytesMut::new() }
    }

    /// Sends what `write` writes, or ends the transfer with its error. Blocks.
    pub fn run(mut self, write: impl FnOnce(&mut Self) -> io::Result<()>) {
        if let Err(error) = write(&mut self).and_then(|()| self.flush()) {
            let _ = self.send(Err(error));
        }
    }

    fn send(&self, chunk: Chunk) -> io::Result<()> {
        // The timer must be created inside the runtime.
        match self.runtime.block_on(async { timeout(self.stall_timeout, self.chunks.send(chunk)).await }) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::ErrorKind::BrokenPipe.into()),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = data.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.reserve(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&data[..length]);
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        let chunk = self.buffer.split().freeze();
        if chunk.is_empty() { Ok(()) } else { self.send(Ok(chunk)) }
    }
}

pub struct ChunkReader {
    chunks: mpsc::Receiver<Chunk>,
    chunk: Bytes,
}

impl ChunkReader {
    pub fn new(chunks: mpsc::Receiver<Chunk>) -> Self {
        Self { chunks, chunk: Bytes::new() }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.chunks.blocking_recv() {
                None => return Ok(0),
                Some(chunk) => self.chunk = chunk?,
            }
        }
        let length = self.chunk.len().min(out.len());
        self.chunk.copy_to_slice(&mut out[..length]);
        Ok(length)
    }
}
