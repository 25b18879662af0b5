//! The device side of a split virtqueue (virtio 1.2, 2.7).
//!
//! The `virtio-queue` crate is not used because it publishes used buffers one at a time, and a frame that spans several
//! buffers must be published atomically.

use super::{Fault, memory::Memory};
use std::{
    mem,
    sync::atomic::{Ordering, fence},
};

/// Descriptor flags (2.7.5).
const NEXT: u16 = 1;
const WRITE: u16 = 2;
const INDIRECT: u16 = 4;
/// Size of `struct virtq_desc`.
const DESCRIPTOR_BYTES: usize = 16;
/// Size of `struct virtq_used_elem`.
const USED_BYTES: usize = 8;
/// Available ring flag: the driver does not need used buffer notifications.
const NO_CALLS: u16 = 1;
/// The largest queue size that QEMU allows for virtio-net.
pub const MAX_SIZE: u32 = 1024;

/// A started virtqueue. Addresses are guest physical addresses.
#[derive(Debug)]
pub struct Ring {
    /// The queue size, a power of two.
    pub size: u16,
    pub descriptors: u64,
    /// `struct virtq_avail`: `flags`, `idx`, `ring` and `used_event`.
    pub available: u64,
    /// `struct virtq_used`: `flags`, `idx`, `ring` and `avail_event`.
    pub used: u64,
    /// The used ring's address in the dirty log, if writes to it are logged.
    pub log: Option<u64>,
    /// VIRTIO_F_EVENT_IDX is negotiated.
    pub has_events: bool,
    /// The next index to read from the available ring. Indexes wrap at 65536.
    pub next: u16,
    /// The last value read from the available ring's `idx`.
    pub seen: u16,
    /// The next index to write in the used ring.
    pub done: u16,
    /// The value of `next_used` at the last notification check.
    pub told: u16,
}

/// The guest memory that one descriptor refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Buffer {
    pub address: u64,
    pub length: u32,
    /// Device-writable, as opposed to device-readable.
    pub is_writable: bool,
}

impl Ring {
    /// Returns the sizes of the descriptor table, available ring and used ring for a queue size.
    pub fn parts(size: u16) -> [usize; 3] {
        let size = usize::from(size);
        [size * DESCRIPTOR_BYTES, 6 + 2 * size, 6 + USED_BYTES * size]
    }

    /// Takes the next available descriptor chain and returns its head index.
    pub fn take(&mut self, memory: &Memory) -> Result<Option<u16>, Fault> {
        if self.next == self.seen {
            self.look(memory)?;
        }
        if self.next == self.seen {
            return Ok(None);
        }
        let head = memory.load(self.available + 4 + 2 * u64::from(self.next % self.size))?;
        self.next = self.next.wrapping_add(1);
        if head < self.size { Ok(Some(head)) } else { Err(Fault::Ring("descriptor index out of range")) }
    }

    /// Returns the last `count` popped chains to the available ring.
    pub fn leave(&mut self, offers: usize) {
        self.next = self.next.wrapping_sub(offers as u16);
    }

    fn look(&mut self, memory: &Memory) -> Result<(), Fault> {
        self.seen = memory.load(self.available + 2)?;
        let offers = self.seen.wrapping_sub(self.next);
        if offers <= self.size { Ok(()) } else { Err(Fault::Ring("available index exceeds the queue size")) }
    }

    /// Appends the buffers of the descriptor chain at `head`. One frame may use at most as many buffers as the queue
    /// size.
    pub fn buffers(&self, memory: &Memory, head: u16, buffers: &mut Vec<Buffer>) -> Result<(), Fault> {
        let (mut table, mut entries, mut number) = (self.descriptors, u32::from(self.size), u32::from(head));
        let mut is_indirect = false;
        while buffers.len() < self.size.into() {
            let mut bytes = [0; DESCRIPTOR_BYTES];
            memory.read(table.wrapping_add(u64::from(number) * DESCRIPTOR_BYTES as u64), &mut bytes)?;
            let [a, b, c, d, e, f, g, h, l0, l1, l2, l3, f0, f1, n0, n1] = bytes;
            let address = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
            let length = u32::from_le_bytes([l0, l1, l2, l3]);
            let (flags, next) = (u16::from_le_bytes([f0, f1]), u16::from_le_bytes([n0, n1]));
            if flags & INDIRECT != 0 {
                if mem::replace(&mut is_indirect, true)
                    || length == 0
                    || length % DESCRIPTOR_BYTES as u32 != 0
                {
                    return Err(Fault::Ring("invalid indirect descriptor table"));
                }
                (table, entries, number) = (address, length / DESCRIPTOR_BYTES as u32, 0);
                continue;
            }
            buffers.push(Buffer { address, length, is_writable: flags & WRITE != 0 });
            if flags & NEXT == 0 {
                return Ok(());
            }
            number = next.into();
            if number >= entries {
                return Err(Fault::Ring("descriptor index out of range"));
            }
        }
        Err(Fault::Ring("too many descriptors for one frame"))
    }

    /// Adds a chain to the used ring with `filled` bytes written. The driver sees it after
    /// [`Virtqueue::advance_used_idx`].
    pub fn give(&mut self, memory: &Memory, head: u16, filled: usize) -> Result<(), Fault> {
        let entry = [u32::from(head), filled as u32].map(u32::to_le_bytes);
        self.write_used(
            memory,
            4 + USED_BYTES as u64 * u64::from(self.done % self.size),
            entry.as_flattened(),
        )?;
        self.done = self.done.wrapping_add(1);
        Ok(())
    }

    /// Publishes the added entries by updating the used ring's `idx`.
    pub fn show(&self, memory: &Memory) -> Result<(), Fault> {
        memory.store(self.used + 2, self.done)?;
        self.note(memory, 2, 2)
    }

    fn write_used(&self, memory: &Memory, at: u64, bytes: &[u8]) -> Result<(), Fault> {
        memory.write(self.used + at, bytes)?;
        self.note(memory, at, bytes.len())
    }

    fn note(&self, memory: &Memory, at: u64, bytes: usize) -> Result<(), Fault> {
        self.log.map_or(Ok(()), |log| memory.note(log.wrapping_add(at), bytes))
    }

    /// Returns whether the driver needs a used buffer notification for the entries added since the last call (2.7.7).
    pub fn must_tell(&mut self, memory: &Memory) -> Result<bool, Fault> {
        let old = mem::replace(&mut self.told, self.done);
        if old == self.done {
            return Ok(false);
        }
        // The used index must be visible to the driver before its suppression state is read.
        fence(Ordering::SeqCst);
        if !self.has_events {
            return Ok(memory.load(self.available)? & NO_CALLS == 0);
        }
        let awaited = memory.load(self.available + 4 + 2 * u64::from(self.size))?;
        Ok(self.done.wrapping_sub(awaited).wrapping_sub(1) < self.done.wrapping_sub(old))
    }

    /// Requests a kick for the next available buffer (2.7.10). Returns whether new buffers have already arrived.
    pub fn wait(&mut self, memory: &Memory) -> Result<bool, Fault> {
        if self.has_events {
            let at = 4 + USED_BYTES as u64 * u64::from(self.size);
            memory.store(self.used + at, self.seen)?;
            self.note(memory, at, 2)?;
            // Check again after the store, since the driver may have read the old `avail_event`.
            fence(Ordering::SeqCst);
        }
        let seen = self.seen;
        self.look(memory)?;
        Ok(seen != self.seen)
    }
}
