//! Runs the virtqueue code on arbitrary guest memory without QEMU, for fuzzing and tests.

use super::{
    FEATURES, Guest, KickTokens, RECEIVEQ, TRANSMITQ, VIRTIO_F_EVENT_IDX, VIRTIO_F_VERSION_1,
    VIRTIO_NET_F_MRG_RXBUF, VhostError, memory::GuestMemory, message::VringAddr,
};
use crate::{frame::MAX_FRAME_BYTES, offload::VIRTIO_NET_HDR_SIZE, outbox::Outbox, switch::FrameFormat};
use rustix::event::epoll;
use std::{os::unix::net::UnixStream, sync::Arc};

/// The size of both virtqueues.
pub const RING_SIZE: u16 = 8;
/// Guest addresses of the descriptor table, available ring and used ring, first for the receive queue and then for the
/// transmit queue.
pub const RINGS: [[u64; 3]; 2] = [[0, 0x80, 0xa0], [0x100, 0x180, 0x1a0]];
/// The size of guest memory.
pub const MEMORY_BYTES: usize = 1 << 18;

/// Frames with their virtio-net headers.
pub type Frames = Vec<([u8; VIRTIO_NET_HDR_SIZE], Vec<u8>)>;

/// Loops a guest's transmitted frames back to its receive queue. Guest memory is `content` followed by zeros.
///
/// Returns the transmitted frames and the final memory contents.
///
/// # Errors
/// Returns the error that would close the connection.
pub fn loopback(content: &[u8], has_all_features: bool) -> Result<(Frames, Vec<u8>), VhostError> {
    let epoll = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC).map_err(std::io::Error::from)?);
    let (stream, _qemu) = UnixStream::pair()?;
    let mut guest = Guest::new(stream, KickTokens { epoll, data: [0; 2] });
    guest.memory = GuestMemory::anonymous(MEMORY_BYTES)?;
    guest.memory.write(0, &content[..content.len().min(MEMORY_BYTES)])?;
    guest.features = if has_all_features {
        FEATURES
    } else {
        FEATURES & !(VIRTIO_NET_F_MRG_RXBUF | VIRTIO_F_EVENT_IDX | VIRTIO_F_VERSION_1)
    };
    for number in [RECEIVEQ, TRANSMITQ] {
        let queue = &mut guest.queues[number];
        let [descriptors, available, used] = RINGS[number];
        (queue.size, queue.is_enabled) = (RING_SIZE, true);
        queue.addresses =
            Some(VringAddr { desc_table: descriptors, avail_ring: available, used_ring: used, log: None });
        queue.start(&guest.memory, guest.features)?;
    }
    let FrameFormat::VirtioNet { header_bytes, .. } = guest.frame_format() else {
        return Ok((Frames::new(), Vec::new()));
    };
    let (mut space, mut frames, mut waiting) = (vec![0; 2 * MAX_FRAME_BYTES], Vec::new(), Outbox::default());
    // Process more batches than the queue has entries, so that a guest that transmits endlessly is noticed.
    for _ in 0..=RING_SIZE {
        guest.process_tx(&mut space, |header, frame| {
            let whole = [&header[..header_bytes], frame].concat();
            waiting.push(&(whole.len() as u32).to_be_bytes());
            waiting.push(&whole);
            frames.push((*header, frame.to_vec()));
        })?;
    }
    guest.process_rx(&mut waiting)?;
    let mut memory = vec![0; MEMORY_BYTES];
    guest.memory.read(0, &mut memory)?;
    Ok((frames, memory))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds guest memory with a full receive queue of `buffer_size`-byte buffers, and `frame` in the transmit queue.
    fn guest(buffer_size: u32, frame: &[u8]) -> Vec<u8> {
        let mut memory = vec![0; 0x8000];
        let mut describe = |ring: usize, number: usize, address: u64, length: u32, flags: u16| {
            let at = RINGS[ring][0] as usize + 16 * number;
            memory[at..at + 8].copy_from_slice(&address.to_le_bytes());
            memory[at + 8..at + 12].copy_from_slice(&length.to_le_bytes());
            memory[at + 12..at + 14].copy_from_slice(&flags.to_le_bytes());
        };
        (0..8).for_each(|n| describe(0, n, 0x1000 + 0x400 * n as u64, buffer_size, 2));
        describe(1, 0, 0x4000, (VIRTIO_NET_HDR_SIZE + frame.len()) as u32, 0);
        memory[0x4000 + VIRTIO_NET_HDR_SIZE..][..frame.len()].copy_from_slice(frame);
        memory[RINGS[0][1] as usize + 2] = 8;
        memory[RINGS[1][1] as usize + 2] = 1;
        (0..8).for_each(|n| memory[RINGS[0][1] as usize + 4 + 2 * n] = n as u8);
        memory
    }

    #[test]
    fn a_frame_fills_as_many_buffers_as_it_needs() {
        let frame: Vec<u8> = (0..1000).map(|n| n as u8).collect();
        let used = |memory: &[u8]| u16::from_le_bytes([memory[0xa2], memory[0xa3]]);
        for (buffer_size, buffers) in [(1024, 1), (1012, 1), (1011, 2), (300, 4), (127, 8)] {
            let (frames, memory) = loopback(&guest(buffer_size, &frame), true).unwrap();
            assert_eq!(frames, [([0; VIRTIO_NET_HDR_SIZE], frame.clone())]);
            assert_eq!((used(&memory), memory[0x1000 + 10]), (buffers, buffers as u8), "{buffer_size}");
            let first = buffer_size as usize - VIRTIO_NET_HDR_SIZE;
            assert_eq!(memory[0x1000 + VIRTIO_NET_HDR_SIZE..][..first.min(1000)], frame[..first.min(1000)]);
        }
        // The frame is dropped if all buffers together are too small for it. It is also dropped if it needs several
        // buffers and mergeable receive buffers are disabled.
        assert_eq!(used(&loopback(&guest(126, &frame), true).unwrap().1), 0);
        assert_eq!(used(&loopback(&guest(300, &frame), false).unwrap().1), 0);
        let (_, memory) = loopback(&guest(1024, &frame), false).unwrap();
        assert_eq!((used(&memory), &memory[0x1000 + 12..][..1000]), (1, &frame[..]));
    }
}
