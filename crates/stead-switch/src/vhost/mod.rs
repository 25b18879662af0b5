//! A vhost-user back-end for virtio-net, which exchanges frames directly with guest memory.
//!
//! ```text
//! QEMU ──socket──▶ channel ──▶ message: memory table and vring addresses
//! guest ──kick──▶ transmitq ──▶ Switch ──▶ receiveq ──call──▶ guest
//! ```
//!
//! QEMU and the guest are untrusted. A [`VhostError`] closes only the connection that caused it, and nothing in this
//! module blocks.

mod channel;
mod eventfd;
pub mod harness;
mod memory;
pub mod message;
mod null_backend;
mod virtqueue;

use crate::{
    frame::MAX_FRAME_BYTES,
    offload::{GuestOffloads, VIRTIO_NET_HDR_SIZE},
    outbox::Outbox,
    switch::FrameFormat,
};
use channel::{Channel, Message};
use eventfd::{EventFd, WatchedEventFd};
use memory::GuestMemory;
use message::{Request, VringAddr};
pub use null_backend::NullBackend;
use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    sync::Arc,
};
use virtqueue::{Buffer, Virtqueue};

/// The reason that a vhost-user connection was closed.
#[derive(Debug, thiserror::Error)]
pub enum VhostError {
    /// A normal disconnect.
    #[error("connection closed")]
    Closed,
    #[error("malformed or unsupported vhost-user request")]
    InvalidRequest,
    /// File descriptors were missing or truncated, possibly because this process is at its limit.
    #[error(
        "cannot receive file descriptors from QEMU: too many were sent, or the open file limit (`ulimit \
         -n`) was reached"
    )]
    FileDescriptors,
    #[error("QEMU is not reading vhost-user replies")]
    ReplyBlocked,
    #[error("the vring notifier is not an eventfd")]
    NotEventFd,
    #[error("invalid guest memory: {0}")]
    Memory(&'static str),
    /// The guest driver corrupted a virtqueue, or QEMU described it incorrectly.
    #[error("invalid virtqueue: {0}")]
    Virtqueue(&'static str),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Feature bits of virtio-net (virtio 1.2, 5.1.3): offloads that the guest may use on transmit.
const VIRTIO_NET_F_CSUM: u64 = 1 << 0;
const VIRTIO_NET_F_HOST_TSO4: u64 = 1 << 11;
const VIRTIO_NET_F_HOST_TSO6: u64 = 1 << 12;
const VIRTIO_NET_F_HOST_ECN: u64 = 1 << 13;
/// Offloads that the guest accepts on receive.
const VIRTIO_NET_F_GUEST_CSUM: u64 = 1 << 1;
const VIRTIO_NET_F_GUEST_TSO4: u64 = 1 << 7;
const VIRTIO_NET_F_GUEST_TSO6: u64 = 1 << 8;
const VIRTIO_NET_F_GUEST_ECN: u64 = 1 << 9;
/// A received frame may span several buffers.
const VIRTIO_NET_F_MRG_RXBUF: u64 = 1 << 15;
const VIRTIO_NET_F_GUEST_ANNOUNCE: u64 = 1 << 21;
/// Device-independent feature bits (virtio 1.2, 6).
const VIRTIO_F_ANY_LAYOUT: u64 = 1 << 27;
const VIRTIO_F_INDIRECT_DESC: u64 = 1 << 28;
const VIRTIO_F_EVENT_IDX: u64 = 1 << 29;
const VIRTIO_F_VERSION_1: u64 = 1 << 32;
/// Feature bits defined by vhost and vhost-user.
const VHOST_F_LOG_ALL: u64 = 1 << 26;
const VHOST_USER_F_PROTOCOL_FEATURES: u64 = 1 << 30;

/// The features that the switch offers. Never remove a feature, because a suspended machine can resume only if all the
/// features that it uses are still offered.
const FEATURES: u64 = VIRTIO_NET_F_CSUM
    | VIRTIO_NET_F_HOST_TSO4
    | VIRTIO_NET_F_HOST_TSO6
    | VIRTIO_NET_F_HOST_ECN
    | VIRTIO_NET_F_GUEST_CSUM
    | VIRTIO_NET_F_GUEST_TSO4
    | VIRTIO_NET_F_GUEST_TSO6
    | VIRTIO_NET_F_GUEST_ECN
    | VIRTIO_NET_F_MRG_RXBUF
    | VIRTIO_NET_F_GUEST_ANNOUNCE
    | VIRTIO_F_ANY_LAYOUT
    | VIRTIO_F_INDIRECT_DESC
    | VIRTIO_F_EVENT_IDX
    | VIRTIO_F_VERSION_1
    | VHOST_F_LOG_ALL
    | VHOST_USER_F_PROTOCOL_FEATURES;
/// VHOST_USER_PROTOCOL_F_LOG_SHMFD and VHOST_USER_PROTOCOL_F_REPLY_ACK.
const PROTOCOL_FEATURES: u64 = 1 << 1 | 1 << 3;

/// Virtqueue indexes (virtio 1.2, 5.1.2).
const RECEIVEQ: usize = 0;
const TRANSMITQ: usize = 1;
/// Limits on one batch of transmitted frames, so that one guest cannot starve the others.
const BATCH_BYTES: usize = 64 << 10;
const BATCH_FRAMES: usize = 64;
/// Limit on the messages handled in one batch.
const BATCH_MESSAGES: usize = 64;

/// The epoll registration for the kick eventfds of both virtqueues.
#[derive(Debug)]
pub struct KickTokens {
    pub epoll: Arc<OwnedFd>,
    /// The epoll user data for each virtqueue.
    pub data: [u64; 2],
}

/// The back-end of one vhost-user connection.
#[derive(Debug)]
pub struct Guest {
    channel: Channel,
    kick_tokens: KickTokens,
    memory: GuestMemory,
    /// The negotiated features.
    features: u64,
    queues: [Vring; 2],
    /// Reusable scratch space for one frame. `buffers` holds the frame's buffers. For each descriptor chain, `chains`
    /// holds its head index and the position in `buffers` where the chain ends.
    buffers: Vec<Buffer>,
    chains: Vec<(u16, usize)>,
}

/// The vhost-user configuration of a virtqueue.
#[derive(Debug, Default)]
struct Vring {
    size: u16,
    addresses: Option<VringAddr>,
    base: u16,
    kick: Option<WatchedEventFd>,
    call: Option<EventFd>,
    is_enabled: bool,
    /// `Some` while the vring is started.
    ring: Option<Virtqueue>,
}

impl Vring {
    /// Translates the vring's addresses and starts it. A running vring keeps its indexes.
    fn start(&mut self, memory: &GuestMemory, features: u64) -> Result<(), VhostError> {
        let addresses = self.addresses.filter(|_| self.size > 0).ok_or(VhostError::InvalidRequest)?;
        let size = self.size;
        let [descriptors, available, used] = Virtqueue::part_sizes(size);
        let used = memory.guest_address(addresses.used_ring, used)?;
        let (next_avail, avail_idx, next_used, signalled_used) = match &self.ring {
            Some(ring) => (ring.next_avail, ring.avail_idx, ring.next_used, ring.signalled_used),
            None => {
                let next_used = memory.load(used + 2)?;
                (self.base, self.base, next_used, next_used)
            }
        };
        self.ring = Some(Virtqueue {
            size,
            desc_table: memory.guest_address(addresses.desc_table, descriptors)?,
            avail_ring: memory.guest_address(addresses.avail_ring, available)?,
            used_ring: used,
            log: addresses.log,
            event_idx: features & VIRTIO_F_EVENT_IDX != 0,
            next_avail,
            avail_idx,
            next_used,
            signalled_used,
        });
        Ok(())
    }

    /// Sends a used buffer notification whether or not the driver asked for one, provided that the vring is started.
    ///
    /// A driver that has missed a notification does not request another. A notification is missed if frames arrive
    /// before the call eventfd is set, or if the previous switch was killed between delivering a frame and notifying
    /// the driver.
    fn force_notify(&self) {
        if let (Some(_), Some(call)) = (&self.ring, &self.call) {
            call.signal();
        }
    }

    /// Returns the virtqueue and its call eventfd if the vring is started and enabled.
    fn running(&mut self) -> Option<(&mut Virtqueue, Option<&EventFd>)> {
        self.ring.as_mut().filter(|_| self.is_enabled).map(|ring| (ring, self.call.as_ref()))
    }
}

/// Returns the size of the virtio-net header. Legacy drivers omit `num_buffers` unless VIRTIO_NET_F_MRG_RXBUF is
/// negotiated.
fn header_bytes(features: u64) -> usize {
    if features & (VIRTIO_F_VERSION_1 | VIRTIO_NET_F_MRG_RXBUF) != 0 {
        VIRTIO_NET_HDR_SIZE
    } else {
        VIRTIO_NET_HDR_SIZE - 2
    }
}

/// Sends a used buffer notification if the driver needs one.
fn notify(ring: &mut Virtqueue, memory: &GuestMemory, call: Option<&EventFd>) -> Result<(), VhostError> {
    if ring.needs_notification(memory)?
        && let Some(call) = call
    {
        call.signal();
    }
    Ok(())
}

impl Guest {
    /// Creates a back-end on a connected, non-blocking socket.
    pub fn new(stream: UnixStream, kick_tokens: KickTokens) -> Self {
        Self {
            channel: Channel::new(stream),
            kick_tokens,
            memory: GuestMemory::default(),
            features: 0,
            queues: Default::default(),
            buffers: Vec::new(),
            chains: Vec::new(),
        }
    }

    pub fn stream(&self) -> &UnixStream {
        &self.channel.stream
    }

    /// Returns the format in which the guest currently accepts frames.
    pub fn frame_format(&self) -> FrameFormat {
        let receiveq = &self.queues[RECEIVEQ];
        if receiveq.ring.is_none() || !receiveq.is_enabled {
            return FrameFormat::Disabled;
        }
        let has = |feature: u64| self.features & feature != 0;
        let header_bytes = header_bytes(self.features);
        let (tcp4, tcp6, ecn) =
            (has(VIRTIO_NET_F_GUEST_TSO4), has(VIRTIO_NET_F_GUEST_TSO6), has(VIRTIO_NET_F_GUEST_ECN));
        FrameFormat::VirtioNet {
            header_bytes,
            accepted: GuestOffloads { checksum: has(VIRTIO_NET_F_GUEST_CSUM), tso4: tcp4, tso6: tcp6, ecn },
        }
    }

    /// Handles the pending vhost-user messages.
    pub fn handle_messages(&mut self) -> Result<(), VhostError> {
        for _ in 0..BATCH_MESSAGES {
            let Some(Message { header, request, files }) = self.channel.next()? else { break };
            match self.handle_request(request, files)? {
                Some(reply) => self.channel.reply(&header, &reply)?,
                None if header.need_reply => self.channel.reply(&header, &0u64.to_le_bytes())?,
                None => {}
            }
        }
        Ok(())
    }

    /// Applies a request, and returns its reply payload if it defines one.
    fn handle_request(
        &mut self,
        request: Request,
        mut files: Vec<OwnedFd>,
    ) -> Result<Option<Vec<u8>>, VhostError> {
        let mut file = || files.pop().ok_or(VhostError::FileDescriptors);
        match request {
            Request::GetFeatures => return Ok(Some(FEATURES.to_le_bytes().into())),
            Request::GetProtocolFeatures => return Ok(Some(PROTOCOL_FEATURES.to_le_bytes().into())),
            Request::SetFeatures(features) => {
                if features & !FEATURES != 0 {
                    return Err(VhostError::InvalidRequest);
                }
                self.features = features;
                self.memory.log_all = features & VHOST_F_LOG_ALL != 0;
                if features & VHOST_USER_F_PROTOCOL_FEATURES == 0 {
                    self.queues.iter_mut().for_each(|queue| queue.is_enabled = true);
                }
            }
            Request::SetProtocolFeatures(features) if features & !PROTOCOL_FEATURES != 0 => {
                return Err(VhostError::InvalidRequest);
            }
            Request::SetProtocolFeatures(_) | Request::SetOwner | Request::SetVringErr => {}
            Request::SetMemTable(regions) => {
                self.memory.set_mem_table(regions, files)?;
                for queue in self.queues.iter_mut().filter(|queue| queue.ring.is_some()) {
                    queue.start(&self.memory, self.features)?;
                }
            }
            Request::SetLogBase { size, offset } => {
                self.memory.set_log_base(file()?, size, offset)?;
                return Ok(Some(0u64.to_le_bytes().into()));
            }
            Request::SetVringNum(ring, size) => {
                if !size.is_power_of_two() || size > virtqueue::MAX_SIZE || self.queues[ring].ring.is_some() {
                    return Err(VhostError::Virtqueue("invalid queue size"));
                }
                self.queues[ring].size = size as u16;
            }
            Request::SetVringAddr(ring, addresses) => {
                let queue = &mut self.queues[ring];
                queue.addresses = Some(addresses);
                if queue.ring.is_some() {
                    queue.start(&self.memory, self.features)?;
                }
            }
            Request::SetVringBase(ring, base) => self.queues[ring].base = base as u16,
            Request::GetVringBase(number) => {
                let queue = &mut self.queues[number];
                if let Some(ring) = queue.ring.take() {
                    queue.base = ring.next_avail;
                }
                (queue.kick, queue.call) = (None, None);
                let words = [number as u32, queue.base.into()].map(u32::to_le_bytes);
                return Ok(Some(words.as_flattened().into()));
            }
            Request::SetVringKick(ring) => {
                let queue = &mut self.queues[ring];
                // Deregister the old eventfd first, because the new one may reuse its descriptor number.
                queue.kick = None;
                let event = EventFd::new(file()?)?;
                queue.kick =
                    Some(WatchedEventFd::new(event, &self.kick_tokens.epoll, self.kick_tokens.data[ring])?);
                queue.start(&self.memory, self.features)?;
                queue.force_notify();
            }
            Request::SetVringCall(ring, has_descriptor) => {
                self.queues[ring].call = if has_descriptor { Some(EventFd::new(file()?)?) } else { None };
                self.queues[ring].force_notify();
            }
            Request::SetVringEnable(ring, is_enabled) => self.queues[ring].is_enabled = is_enabled,
        }
        Ok(None)
    }

    /// Processes one batch from the transmit queue, calling `on_frame` with each header and frame. Returns whether more
    /// frames may be pending.
    pub fn process_tx(
        &mut self,
        space: &mut [u8],
        mut on_frame: impl FnMut(&[u8; VIRTIO_NET_HDR_SIZE], &[u8]),
    ) -> Result<bool, VhostError> {
        let header_bytes = header_bytes(self.features);
        let Some((ring, call)) = self.queues[TRANSMITQ].running() else { return Ok(false) };
        let (mut frames, mut bytes) = (0, 0);
        let has_more = loop {
            if frames == BATCH_FRAMES || bytes >= BATCH_BYTES {
                break true;
            }
            let Some(head) = ring.pop(&self.memory)? else {
                if ring.enable_notification(&self.memory)? {
                    continue;
                }
                break false;
            };
            self.buffers.clear();
            ring.read_chain(&self.memory, head, &mut self.buffers)?;
            let mut end = 0;
            for buffer in &self.buffers {
                let start = end;
                end += buffer.length as usize;
                if buffer.is_writable || end > header_bytes + MAX_FRAME_BYTES {
                    return Err(VhostError::Virtqueue("transmit buffer is too long or device-writable"));
                }
                self.memory.read(buffer.address, &mut space[start..end])?;
            }
            let (own, frame) = space[..end]
                .split_at_checked(header_bytes)
                .ok_or(VhostError::Virtqueue("frame is shorter than the virtio-net header"))?;
            let mut header = [0; VIRTIO_NET_HDR_SIZE];
            header[..header_bytes].copy_from_slice(own);
            on_frame(&header, frame);
            ring.add_used(&self.memory, head, 0)?;
            (frames, bytes) = (frames + 1, bytes + end);
        };
        ring.advance_used_idx(&self.memory)?;
        notify(ring, &self.memory, call)?;
        Ok(has_more)
    }

    /// Schedules another pass over the transmit queue after the other ports are served.
    pub fn reschedule_tx(&self) {
        if let Some(kick) = &self.queues[TRANSMITQ].kick {
            kick.retrigger();
        }
    }

    /// Copies queued frames into the receive queue until that queue runs out of buffers. Returns the number of frames
    /// that were dropped because they are too large for the buffers.
    pub fn process_rx(&mut self, waiting: &mut Outbox) -> Result<u64, VhostError> {
        let merges = self.features & VIRTIO_NET_F_MRG_RXBUF != 0;
        let has_count = header_bytes(self.features) == VIRTIO_NET_HDR_SIZE;
        let Some((ring, call)) = self.queues[RECEIVEQ].running() else { return Ok(0) };
        let (buffers, chains) = (&mut self.buffers, &mut self.chains);
        let mut dropped = 0;
        while let Some(frame) = waiting.front() {
            let (mut capacity, mut retries) = (0, 0);
            buffers.clear();
            chains.clear();
            while capacity < frame.len() && chains.len() < if merges { ring.size.into() } else { 1 } {
                let Some(head) = ring.pop(&self.memory)? else {
                    ring.undo_pop(chains.len());
                    if !ring.enable_notification(&self.memory)? {
                        notify(ring, &self.memory, call)?;
                        return Ok(dropped);
                    }
                    // A correct driver provides at least one more buffer for each retry. More retries than the queue
                    // size mean that the driver moved its index backwards.
                    retries += 1;
                    if retries > ring.size {
                        return Err(VhostError::Virtqueue("available index moved backwards"));
                    }
                    capacity = 0;
                    buffers.clear();
                    chains.clear();
                    continue;
                };
                let old = buffers.len();
                ring.read_chain(&self.memory, head, buffers)?;
                if buffers[old..].iter().any(|buffer| !buffer.is_writable) {
                    return Err(VhostError::Virtqueue("receive buffer is not device-writable"));
                }
                capacity += buffers[old..].iter().map(|buffer| buffer.length as usize).sum::<usize>();
                chains.push((head, buffers.len()));
            }
            if capacity < frame.len() {
                ring.undo_pop(chains.len());
                waiting.pop_front();
                dropped += 1;
                continue;
            }
            if has_count {
                frame[VIRTIO_NET_HDR_SIZE - 2..VIRTIO_NET_HDR_SIZE]
                    .copy_from_slice(&(chains.len() as u16).to_le_bytes());
            }
            let (mut rest, mut begin) = (&*frame, 0);
            for (head, end) in chains.drain(..) {
                let before = rest.len();
                for buffer in &buffers[begin..end] {
                    let part;
                    (part, rest) = rest.split_at(rest.len().min(buffer.length as usize));
                    self.memory.write(buffer.address, part)?;
                }
                begin = end;
                ring.add_used(&self.memory, head, before - rest.len())?;
            }
            ring.advance_used_idx(&self.memory)?;
            waiting.pop_front();
        }
        notify(ring, &self.memory, call)?;
        Ok(dropped)
    }
}
