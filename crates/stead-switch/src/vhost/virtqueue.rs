//! The device side of a split virtqueue (virtio 1.2, 2.7).
//!
//! The `virtio-queue` crate is not used because it publishes used buffers one at a time, and a frame that spans several
//! buffers must be published atomically.

use super::{VhostError, memory::GuestMemory};
use std::{
    mem,
    sync::atomic::{Ordering, fence},
};

/// Descriptor flags (2.7.5).
const VIRTQ_DESC_F_NEXT: u16 = 1;
const VIRTQ_DESC_F_WRITE: u16 = 2;
const VIRTQ_DESC_F_INDIRECT: u16 = 4;
/// Size of `struct virtq_desc`.
const DESCRIPTOR_BYTES: usize = 16;
/// Size of `struct virtq_used_elem`.
const USED_ELEM_BYTES: usize = 8;
/// Available ring flag: the driver does not need used buffer notifications.
const VIRTQ_AVAIL_F_NO_INTERRUPT: u16 = 1;
/// The largest queue size that QEMU allows for virtio-net.
pub const MAX_SIZE: u32 = 1024;

/// A started virtqueue. Addresses are guest physical addresses.
#[derive(Debug)]
pub struct Virtqueue {
    /// The queue size, a power of two.
    pub size: u16,
    pub desc_table: u64,
    /// `struct virtq_avail`: `flags`, `idx`, `ring` and `used_event`.
    pub avail_ring: u64,
    /// `struct virtq_used`: `flags`, `idx`, `ring` and `avail_event`.
    pub used_ring: u64,
    /// The used ring's address in the dirty log, if writes to it are logged.
    pub log: Option<u64>,
    /// Whether VIRTIO_F_EVENT_IDX was negotiated.
    pub event_idx: bool,
    /// The next index to read from the available ring. Indexes wrap at 65536.
    pub next_avail: u16,
    /// The last value read from the available ring's `idx`.
    pub avail_idx: u16,
    /// The next index to write in the used ring.
    pub next_used: u16,
    /// The value of `next_used` at the last notification check.
    pub signalled_used: u16,
}

/// The guest memory that one descriptor refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Buffer {
    pub address: u64,
    pub length: u32,
    /// Whether the buffer is device-writable, as opposed to device-readable.
    pub is_writable: bool,
}

impl Virtqueue {
    /// Returns the sizes of the descriptor table, available ring and used ring for a queue size.
    pub fn part_sizes(size: u16) -> [usize; 3] {
        let size = usize::from(size);
        [size * DESCRIPTOR_BYTES, 6 + 2 * size, 6 + USED_ELEM_BYTES * size]
    }

    /// Takes the next available descriptor chain and returns its head index.
    pub fn pop(&mut self, memory: &GuestMemory) -> Result<Option<u16>, VhostError> {
        if self.next_avail == self.avail_idx {
            self.refresh_avail_idx(memory)?;
        }
        if self.next_avail == self.avail_idx {
            return Ok(None);
        }
        let head = memory.load(self.avail_ring + 4 + 2 * u64::from(self.next_avail % self.size))?;
        self.next_avail = self.next_avail.wrapping_add(1);
        if head < self.size {
            Ok(Some(head))
        } else {
            Err(VhostError::Virtqueue("descriptor index out of range"))
        }
    }

    /// Returns the last `count` popped chains to the available ring.
    pub fn undo_pop(&mut self, count: usize) {
        self.next_avail = self.next_avail.wrapping_sub(count as u16);
    }

    fn refresh_avail_idx(&mut self, memory: &GuestMemory) -> Result<(), VhostError> {
        self.avail_idx = memory.load(self.avail_ring + 2)?;
        let pending = self.avail_idx.wrapping_sub(self.next_avail);
        if pending <= self.size {
            Ok(())
        } else {
            Err(VhostError::Virtqueue("available index exceeds the queue size"))
        }
    }

    /// Appends the buffers of the descriptor chain that starts at `head`. The number of buffers in one frame is limited
    /// to the queue size.
    pub fn read_chain(
        &self,
        memory: &GuestMemory,
        head: u16,
        buffers: &mut Vec<Buffer>,
    ) -> Result<(), VhostError> {
        let (mut table, mut entries, mut number) = (self.desc_table, u32::from(self.size), u32::from(head));
        let mut is_indirect = false;
        while buffers.len() < self.size.into() {
            let mut bytes = [0; DESCRIPTOR_BYTES];
            memory.read(table.wrapping_add(u64::from(number) * DESCRIPTOR_BYTES as u64), &mut bytes)?;
            let [a, b, c, d, e, f, g, h, l0, l1, l2, l3, f0, f1, n0, n1] = bytes;
            let address = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
            let length = u32::from_le_bytes([l0, l1, l2, l3]);
            let (flags, next) = (u16::from_le_bytes([f0, f1]), u16::from_le_bytes([n0, n1]));
            if flags & VIRTQ_DESC_F_INDIRECT != 0 {
                if mem::replace(&mut is_indirect, true)
                    || length == 0
                    || length % DESCRIPTOR_BYTES as u32 != 0
                {
                    return Err(VhostError::Virtqueue("invalid indirect descriptor table"));
                }
                (table, entries, number) = (address, length / DESCRIPTOR_BYTES as u32, 0);
                continue;
            }
            buffers.push(Buffer { address, length, is_writable: flags & VIRTQ_DESC_F_WRITE != 0 });
            if flags & VIRTQ_DESC_F_NEXT == 0 {
                return Ok(());
            }
            number = next.into();
            if number >= entries {
                return Err(VhostError::Virtqueue("descriptor index out of range"));
            }
        }
        Err(VhostError::Virtqueue("too many descriptors for one frame"))
    }

    /// Adds a chain to the used ring, and records that `filled` bytes were written to it. The driver sees the entry
    /// only after [`Virtqueue::advance_used_idx`].
    pub fn add_used(&mut self, memory: &GuestMemory, head: u16, filled: usize) -> Result<(), VhostError> {
        let entry = [u32::from(head), filled as u32].map(u32::to_le_bytes);
        self.write_used(
            memory,
            4 + USED_ELEM_BYTES as u64 * u64::from(self.next_used % self.size),
            entry.as_flattened(),
        )?;
        self.next_used = self.next_used.wrapping_add(1);
        Ok(())
    }

    /// Publishes the added entries by updating the used ring's `idx`.
    pub fn advance_used_idx(&self, memory: &GuestMemory) -> Result<(), VhostError> {
        memory.store(self.used_ring + 2, self.next_used)?;
        self.log_used(memory, 2, 2)
    }

    fn write_used(&self, memory: &GuestMemory, at: u64, bytes: &[u8]) -> Result<(), VhostError> {
        memory.write(self.used_ring + at, bytes)?;
        self.log_used(memory, at, bytes.len())
    }

    fn log_used(&self, memory: &GuestMemory, at: u64, bytes: usize) -> Result<(), VhostError> {
        self.log.map_or(Ok(()), |log| memory.mark_dirty(log.wrapping_add(at), bytes))
    }

    /// Returns whether the driver needs a used buffer notification for the entries added since the last call (2.7.7).
    pub fn needs_notification(&mut self, memory: &GuestMemory) -> Result<bool, VhostError> {
        let old = mem::replace(&mut self.signalled_used, self.next_used);
        if old == self.next_used {
            return Ok(false);
        }
        // The driver must see the new used index before this code reads whether the driver has suppressed
        // notifications.
        fence(Ordering::SeqCst);
        if !self.event_idx {
            return Ok(memory.load(self.avail_ring)? & VIRTQ_AVAIL_F_NO_INTERRUPT == 0);
        }
        let used_event = memory.load(self.avail_ring + 4 + 2 * u64::from(self.size))?;
        Ok(self.next_used.wrapping_sub(used_event).wrapping_sub(1) < self.next_used.wrapping_sub(old))
    }

    /// Requests a kick for the next available buffer (2.7.10). Returns whether new buffers have already arrived.
    pub fn enable_notification(&mut self, memory: &GuestMemory) -> Result<bool, VhostError> {
        if self.event_idx {
            let at = 4 + USED_ELEM_BYTES as u64 * u64::from(self.size);
            memory.store(self.used_ring + at, self.avail_idx)?;
            self.log_used(memory, at, 2)?;
            // Check again after the store, since the driver may have read the old `avail_event`.
            fence(Ordering::SeqCst);
        }
        let seen = self.avail_idx;
        self.refresh_avail_idx(memory)?;
        Ok(seen != self.avail_idx)
    }
}
