//! The transmit queue of a port: bytes waiting for a socket, or frames waiting for guest buffers.

use crate::frame::LENGTH_BYTES;
use std::io::{self, Write};

/// The buffer capacity that an outbox keeps when it becomes empty. It is enough for the typical traffic between two
/// writes.
const RETAINED_BYTES: usize = 256 << 10;

/// A write buffer for a non-blocking socket. It batches several frames into one system call.
#[derive(Debug, Default)]
pub struct Outbox {
    bytes: Vec<u8>,
    /// Offset of the first unwritten byte.
    written: usize,
}

impl Outbox {
    /// Returns the number of queued bytes.
    pub fn len(&self) -> usize {
        self.bytes.len() - self.written
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Discards the queued bytes.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(RETAINED_BYTES);
        self.written = 0;
    }

    /// Returns the first frame. The outbox must contain only complete, length-prefixed frames.
    pub fn front(&mut self) -> Option<&mut [u8]> {
        let (length, rest) = self.bytes[self.written..].split_first_chunk_mut::<LENGTH_BYTES>()?;
        rest.get_mut(..u32::from_be_bytes(*length) as usize)
    }

    /// Removes the first frame.
    pub fn pop_front(&mut self) {
        self.written += self.front().map_or(0, |frame| LENGTH_BYTES + frame.len());
        self.compact();
    }

    /// Moves the queued bytes to the front of the buffer once more than half of the buffer has been consumed. On
    /// average, each byte is therefore moved only once.
    fn compact(&mut self) {
        if self.is_empty() {
            self.clear();
        } else if self.written > self.bytes.len() / 2 {
            self.bytes.drain(..self.written);
            self.written = 0;
        }
    }

    /// Writes as much as the socket accepts without blocking.
    pub fn write_to(&mut self, mut socket: impl Write) -> io::Result<()> {
        while !self.is_empty() {
            match socket.write(&self.bytes[self.written..]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => self.written += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return Err(e),
            }
            if !self.is_empty() {
                // The socket is full.
                break;
            }
        }
        self.compact();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Accepts three bytes per call, and returns `WouldBlock` on every second call.
    struct Slow(Vec<u8>, bool);
    impl Write for Slow {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.1 = !self.1;
            if !self.1 {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let n = bytes.len().min(3);
            self.0.extend_from_slice(&bytes[..n]);
            Ok(n)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn everything_arrives_once_and_in_order() {
        let (mut outbox, mut slow) = (Outbox::default(), Slow(Vec::new(), false));
        let all: Vec<u8> = (0..100).collect();
        for piece in all.chunks(7) {
            outbox.push(piece);
            outbox.write_to(&mut slow).unwrap();
        }
        while !outbox.is_empty() {
            outbox.write_to(&mut slow).unwrap();
        }
        assert_eq!(slow.0, all);
        assert_eq!(outbox.bytes.len(), 0);
    }
}
