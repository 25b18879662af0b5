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
mod event;
mod memory;
pub mod message;
pub mod rehearsal;
mod ring;
mod stand_in;

use crate::{
    frame::MAX_FRAME_BYTES,
    offload::{Accepted, HEADER_BYTES},
    outbox::Outbox,
    switch::Form,
};
use channel::{Channel, Message};
use event::{Event, Watched};
use memory::Memory;
use message::{Addresses, Request};
use ring::{Buffer, Ring};
pub use stand_in::StandIn;
use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    sync::Arc,
};

/// The reason that a vhost-user connection was closed.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// A normal disconnect.
    #[error("connection closed")]
    Closed,
    #[error("malformed or unsupported vhost-user request")]
    Request,
    /// File descriptors were missing or truncated, possibly because this process is at its limit.
    #[error(
        "cannot receive file descriptors from QEMU: too many were sent, or the open file limit (`ulimit \
         -n`) was reached"
    )]
    Descriptors,
    #[error("QEMU is not reading vhost-user replies")]
    Deaf,
    #[error("the vring notifier is not an eventfd")]
    Event,
    #[error("invalid guest memory: {0}")]
    Memory(&'static str),
    /// The guest driver corrupted a virtqueue, or QEMU described it incorrectly.
    #[error("invalid virtqueue: {0}")]
    Ring(&'static str),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Feature bits of virtio-net (virtio 1.2, 5.1.3): offloads that the guest may use on transmit.
const CHECKSUM: u64 = 1 << 0;
const HOST_TCP4: u64 = 1 << 11;
const HOST_TCP6: u64 = 1 << 12;
const HOST_ECN: u64 = 1 << 13;
/// Offloads that the guest accepts on receive.
const GUEST_CHECKSUM: u64 = 1 << 1;
const GUEST_TCP4: u64 = 1 << 7;
const GUEST_TCP6: u64 = 1 << 8;
const GUEST_ECN: u64 = 1 << 9;
/// A received frame may span several buffers.
const MERGED_BUFFERS: u64 = 1 << 15;
const ANNOUNCE: u64 = 1 << 21;
/// Device-independent feature bits (virtio 1.2, 6).
const ANY_LAYOUT: u64 = 1 << 27;
const INDIRECT: u64 = 1 << 28;
const EVENTS: u64 = 1 << 29;
const VERSION_1: u64 = 1 << 32;
/// Feature bits defined by vhost and vhost-user.
const LOGS: u64 = 1 << 26;
const HAS_PROTOCOL: u64 = 1 << 30;

/// The offered features. Never remove one: a suspended machine can only resume if all its features are still offered.
const FEATURES: u64 = CHECKSUM
    | HOST_TCP4
    | HOST_TCP6
    | HOST_ECN
    | GUEST_CHECKSUM
    | GUEST_TCP4
    | GUEST_TCP6
    | GUEST_ECN
    | MERGED_BUFFERS
    | ANNOUNCE
    | ANY_LAYOUT
    | INDIRECT
    | EVENTS
    | VERSION_1
    | LOGS
    | HAS_PROTOCOL;
/// VHOST_USER_PROTOCOL_F_LOG_SHMFD and VHOST_USER_PROTOCOL_F_REPLY_ACK.
const PROTOCOL: u64 = 1 << 1 | 1 << 3;

/// Virtqueue indexes (virtio 1.2, 5.1.2).
const RECEIVES: usize = 0;
const SENDS: usize = 1;
/// Limits on one batch of transmitted frames, so that one guest cannot starve the others.
const TURN_BYTES: usize = 64 << 10;
const TURN_FRAMES: usize = 64;
/// Limit on the messages handled in one batch.
const TURN_MESSAGES: usize = 64;

/// The epoll registration for the kick eventfds of both virtqueues.
#[derive(Debug)]
pub struct Reports {
    pub epoll: Arc<OwnedFd>,
    /// The epoll user data for each virtqueue.
    pub data: [u64; 2],
}

/// The back-end of one vhost-user connection.
#[derive(Debug)]
pub struct Guest {
    channel: Channel,
    reports: Reports,
    memory: Memory,
    /// The negotiated features.
    features: u64,
    queues: [Queue; 2],
    /// Reusable scratch space: the buffers of one frame, and for each descriptor chain its head index and its end in
    /// `buffers`.
    buffers: Vec<Buffer>,
    offers: Vec<(u16, usize)>,
}

/// The vhost-user configuration of a virtqueue.
#[derive(Debug, Default)]
struct Queue {
    size: u16,
    addresses: Option<Addresses>,
    base: u16,
    kick: Option<Watched>,
    call: Option<Event>,
    is_enabled: bool,
    /// `Some` while the vring is started.
    ring: Option<Ring>,
}

impl Queue {
    /// Translates the vring's addresses and starts it. A running vring keeps its indexes.
    fn start(&mut self, memory: &Memory, features: u64) -> Result<(), Fault> {
        let addresses = self.addresses.filter(|_| self.size > 0).ok_or(Fault::Request)?;
        let size = self.size;
        let [descriptors, available, used] = Ring::parts(size);
        let used = memory.guest_address(addresses.used, used)?;
        let (next, seen, done, told) = match &self.ring {
            Some(ring) => (ring.next, ring.seen, ring.done, ring.told),
            None => {
                let done = memory.load(used + 2)?;
                (self.base, self.base, done, done)
            }
        };
        self.ring = Some(Ring {
            size,
            descriptors: memory.guest_address(addresses.descriptors, descriptors)?,
            available: memory.guest_address(addresses.available, available)?,
            used,
            log: addresses.log,
            has_events: features & EVENTS != 0,
            next,
            seen,
            done,
            told,
        });
        Ok(())
    }

    /// Sends an unconditional used buffer notification if the vring is started.
    ///
    /// A driver that missed one does not request another. That happens if frames arrived before the call eventfd was
    /// set, or if the previous switch was killed between delivering a frame and notifying.
    fn tell_anyway(&self) {
        if let (Some(_), Some(call)) = (&self.ring, &self.call) {
            call.tell();
        }
    }

    /// Returns the virtqueue and its call eventfd if the vring is started and enabled.
    fn running(&mut self) -> Option<(&mut Ring, Option<&Event>)> {
        self.ring.as_mut().filter(|_| self.is_enabled).map(|ring| (ring, self.call.as_ref()))
    }
}

/// Returns the size of the virtio-net header. Legacy drivers omit `num_buffers` unless VIRTIO_NET_F_MRG_RXBUF is
/// negotiated.
fn header_bytes(features: u64) -> usize {
    if features & (VERSION_1 | MERGED_BUFFERS) != 0 { HEADER_BYTES } else { HEADER_BYTES - 2 }
}

/// Sends a used buffer notification if the driver needs one.
fn tell(ring: &mut Ring, memory: &Memory, call: Option<&Event>) -> Result<(), Fault> {
    if ring.must_tell(memory)?
        && let Some(call) = call
    {
        call.tell();
    }
    Ok(())
}

impl Guest {
    /// Creates a back-end on a connected, non-blocking socket.
    pub fn new(stream: UnixStream, reports: Reports) -> Self {
        Self {
            channel: Channel::new(stream),
            reports,
            memory: Memory::default(),
            features: 0,
            queues: Default::default(),
            buffers: Vec::new(),
            offers: Vec::new(),
        }
    }

    pub fn stream(&self) -> &UnixStream {
        &self.channel.stream
    }

    /// Returns the format in which the guest currently accepts frames.
    pub fn form(&self) -> Form {
        let receives = &self.queues[RECEIVES];
        if receives.ring.is_none() || !receives.is_enabled {
            return Form::Deaf;
        }
        let has = |feature: u64| self.features & feature != 0;
        let header_bytes = header_bytes(self.features);
        let (tcp4, tcp6, ecn) = (has(GUEST_TCP4), has(GUEST_TCP6), has(GUEST_ECN));
        Form::Memory { header_bytes, accepted: Accepted { checksum: has(GUEST_CHECKSUM), tcp4, tcp6, ecn } }
    }

    /// Handles the pending vhost-user messages.
    pub fn converse(&mut self) -> Result<(), Fault> {
        for _ in 0..TURN_MESSAGES {
            let Some(Message { header, request, files }) = self.channel.next()? else { break };
            match self.follow(request, files)? {
                Some(answer) => self.channel.answer(&header, &answer)?,
                None if header.wants_answer => self.channel.answer(&header, &0u64.to_le_bytes())?,
                None => {}
            }
        }
        Ok(())
    }

    /// Applies a request, and returns its reply payload if it defines one.
    fn follow(&mut self, request: Request, mut files: Vec<OwnedFd>) -> Result<Option<Vec<u8>>, Fault> {
        let mut file = || files.pop().ok_or(Fault::Descriptors);
        match request {
            Request::Features => return Ok(Some(FEATURES.to_le_bytes().into())),
            Request::ProtocolFeatures => return Ok(Some(PROTOCOL.to_le_bytes().into())),
            Request::SetFeatures(features) => {
                if features & !FEATURES != 0 {
                    return Err(Fault::Request);
                }
                self.features = features;
                self.memory.is_logged = features & LOGS != 0;
                if features & HAS_PROTOCOL == 0 {
                    self.queues.iter_mut().for_each(|queue| queue.is_enabled = true);
                }
            }
            Request::SetProtocolFeatures(features) if features & !PROTOCOL != 0 => {
                return Err(Fault::Request);
            }
            Request::SetProtocolFeatures(_) | Request::Owner | Request::Error => {}
            Request::Memory(regions) => {
                self.memory.set(regions, files)?;
                for queue in self.queues.iter_mut().filter(|queue| queue.ring.is_some()) {
                    queue.start(&self.memory, self.features)?;
                }
            }
            Request::Log { size, offset } => {
                self.memory.set_log(file()?, size, offset)?;
                return Ok(Some(0u64.to_le_bytes().into()));
            }
            Request::Size(ring, size) => {
                if !size.is_power_of_two() || size > ring::MAX_SIZE || self.queues[ring].ring.is_some() {
                    return Err(Fault::Ring("invalid queue size"));
                }
                self.queues[ring].size = size as u16;
            }
            Request::Addresses(ring, addresses) => {
                let queue = &mut self.queues[ring];
                queue.addresses = Some(addresses);
                if queue.ring.is_some() {
                    queue.start(&self.memory, self.features)?;
                }
            }
            Request::Base(ring, base) => self.queues[ring].base = base as u16,
            Request::Stop(number) => {
                let queue = &mut self.queues[number];
                if let Some(ring) = queue.ring.take() {
                    queue.base = ring.next;
                }
                (queue.kick, queue.call) = (None, None);
                let words = [number as u32, queue.base.into()].map(u32::to_le_bytes);
                return Ok(Some(words.as_flattened().into()));
            }
            Request::Kick(ring) => {
                let queue = &mut self.queues[ring];
                // Deregister the old eventfd first, because the new one may reuse its descriptor number.
                queue.kick = None;
                let event = Event::new(file()?)?;
                queue.kick = Some(Watched::new(event, &self.reports.epoll, self.reports.data[ring])?);
                queue.start(&self.memory, self.features)?;
                queue.tell_anyway();
            }
            Request::Call(ring, has_descriptor) => {
                self.queues[ring].call = if has_descriptor { Some(Event::new(file()?)?) } else { None };
                self.queues[ring].tell_anyway();
            }
            Request::Enable(ring, is_enabled) => self.queues[ring].is_enabled = is_enabled,
        }
        Ok(None)
    }

    /// Processes one batch from the transmit queue, calling `on_frame` with each header and frame. Returns whether more
    /// may be pending.
    pub fn take(
        &mut self,
        space: &mut [u8],
        mut take: impl FnMut(&[u8; HEADER_BYTES], &[u8]),
    ) -> Result<bool, Fault> {
        let header_bytes = header_bytes(self.features);
        let Some((ring, call)) = self.queues[SENDS].running() else { return Ok(false) };
        let (mut frames, mut bytes) = (0, 0);
        let has_more = loop {
            if frames == TURN_FRAMES || bytes >= TURN_BYTES {
                break true;
            }
            let Some(head) = ring.take(&self.memory)? else {
                if ring.wait(&self.memory)? {
                    continue;
                }
                break false;
            };
            self.buffers.clear();
            ring.buffers(&self.memory, head, &mut self.buffers)?;
            let mut end = 0;
            for buffer in &self.buffers {
                let start = end;
                end += buffer.length as usize;
                if buffer.is_writable || end > header_bytes + MAX_FRAME_BYTES {
                    return Err(Fault::Ring("transmit buffer is too long or device-writable"));
                }
                self.memory.read(buffer.address, &mut space[start..end])?;
            }
            let (own, frame) = space[..end]
                .split_at_checked(header_bytes)
                .ok_or(Fault::Ring("frame is shorter than the virtio-net header"))?;
            let mut header = [0; HEADER_BYTES];
            header[..header_bytes].copy_from_slice(own);
            take(&header, frame);
            ring.give(&self.memory, head, 0)?;
            (frames, bytes) = (frames + 1, bytes + end);
        };
        ring.show(&self.memory)?;
        tell(ring, &self.memory, call)?;
        Ok(has_more)
    }

    /// Schedules another pass over the transmit queue after the other ports are served.
    pub fn take_later(&self) {
        if let Some(kick) = &self.queues[SENDS].kick {
            kick.again();
        }
    }

    /// Copies queued frames into the receive queue until it runs out of buffers. Returns the number of frames dropped
    /// because they cannot fit.
    pub fn put(&mut self, waiting: &mut Outbox) -> Result<u64, Fault> {
        let merges = self.features & MERGED_BUFFERS != 0;
        let has_count = header_bytes(self.features) == HEADER_BYTES;
        let Some((ring, call)) = self.queues[RECEIVES].running() else { return Ok(0) };
        let (buffers, offers) = (&mut self.buffers, &mut self.offers);
        let mut dropped = 0;
        while let Some(frame) = waiting.first() {
            let (mut room, mut looks) = (0, 0);
            buffers.clear();
            offers.clear();
            while room < frame.len() && offers.len() < if merges { ring.size.into() } else { 1 } {
                let Some(head) = ring.take(&self.memory)? else {
                    ring.leave(offers.len());
                    if !ring.wait(&self.memory)? {
                        tell(ring, &self.memory, call)?;
                        return Ok(dropped);
                    }
                    // Each retry must find at least one more buffer, unless the driver moves its index backwards.
                    looks += 1;
                    if looks > ring.size {
                        return Err(Fault::Ring("available index moved backwards"));
                    }
                    room = 0;
                    buffers.clear();
                    offers.clear();
                    continue;
                };
                let old = buffers.len();
                ring.buffers(&self.memory, head, buffers)?;
                if buffers[old..].iter().any(|buffer| !buffer.is_writable) {
                    return Err(Fault::Ring("receive buffer is not device-writable"));
                }
                room += buffers[old..].iter().map(|buffer| buffer.length as usize).sum::<usize>();
                offers.push((head, buffers.len()));
            }
            if room < frame.len() {
                ring.leave(offers.len());
                waiting.take_first();
                dropped += 1;
                continue;
            }
            if has_count {
                frame[HEADER_BYTES - 2..HEADER_BYTES].copy_from_slice(&(offers.len() as u16).to_le_bytes());
            }
            let (mut rest, mut begin) = (&*frame, 0);
            for (head, end) in offers.drain(..) {
                let before = rest.len();
                for buffer in &buffers[begin..end] {
                    let part;
                    (part, rest) = rest.split_at(rest.len().min(buffer.length as usize));
                    self.memory.write(buffer.address, part)?;
                }
                begin = end;
                ring.give(&self.memory, head, before - rest.len())?;
            }
            ring.show(&self.memory)?;
            waiting.take_first();
        }
        tell(ring, &self.memory, call)?;
        Ok(dropped)
    }
}
