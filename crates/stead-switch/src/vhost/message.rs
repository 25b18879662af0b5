//! Parses the vhost-user messages that a basic virtio-net device needs. Names follow docs/interop/vhost-user.rst in
//! QEMU.
//!
//! The `vhost` crate is not used because it blocks indefinitely on partial messages and on a full socket.

/// Size of the message header: `request`, `flags` and `size`.
pub const HEADER_BYTES: usize = 12;
/// The largest payload of any supported request.
const MAX_BODY_BYTES: usize = 8 + MAX_REGIONS * REGION_BYTES;
/// Maximum number of regions in VHOST_USER_SET_MEM_TABLE. Each has a file descriptor.
pub const MAX_REGIONS: usize = 8;
const REGION_BYTES: usize = 32;

/// Bits of the header's `flags` field.
const VERSION: u32 = 1;
const IS_ANSWER: u32 = 1 << 2;
const WANTS_ANSWER: u32 = 1 << 3;
/// Set in the payload of SET_VRING_KICK, SET_VRING_CALL and SET_VRING_ERR if no file descriptor is attached.
const NO_DESCRIPTOR: u64 = 1 << 8;
/// Flag in SET_VRING_ADDR: writes to the used ring must be logged.
const LOGS_USED: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    code: u32,
    /// The front-end expects a reply even if the request defines none.
    pub wants_answer: bool,
    /// The payload size in bytes.
    pub body_bytes: usize,
}

/// A memory region description.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Region {
    pub guest: u64,
    pub size: u64,
    /// The address in the front-end process. Vring addresses use this address space.
    pub user: u64,
    /// The offset of the region in its file.
    pub offset: u64,
}

/// A vring address description, in the front-end's address space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    pub descriptors: u64,
    pub available: u64,
    pub used: u64,
    /// The guest address of the used ring, if writes to it must be logged.
    pub log: Option<u64>,
}

/// A front-end request. Vring 0 is the guest's receive queue, and vring 1 its transmit queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    Features,
    /// The virtio features that the guest driver accepted.
    SetFeatures(u64),
    ProtocolFeatures,
    SetProtocolFeatures(u64),
    /// SET_OWNER or RESET_OWNER. Both are ignored.
    Owner,
    /// One file descriptor is attached for each region.
    Memory(Vec<Region>),
    /// The dirty page log. Its file descriptor is attached.
    Log {
        size: u64,
        offset: u64,
    },
    /// Sets the queue size.
    Size(usize, u32),
    Addresses(usize, Addresses),
    /// Sets the next index in the available ring.
    Base(usize, u32),
    /// Stops the vring and returns its next available index.
    Stop(usize),
    /// Sets the eventfd that signals new available buffers, and starts the vring.
    Kick(usize),
    /// Sets the eventfd that signals used buffers. The flag is false if none is attached because the driver polls.
    Call(usize, bool),
    /// Ignored: the switch reports errors by closing the connection.
    Error,
    Enable(usize, bool),
}

impl Header {
    /// Returns `None` if the header is not a valid request header.
    pub fn read(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let mut fields = Fields(bytes);
        let (code, flags, body_bytes) = (fields.u32()?, fields.u32()?, fields.u32()? as usize);
        let is_request = flags & 3 == VERSION && flags & IS_ANSWER == 0;
        let wants_answer = flags & WANTS_ANSWER != 0;
        (is_request && body_bytes <= MAX_BODY_BYTES).then_some(Self { code, wants_answer, body_bytes })
    }

    /// Encodes a reply to this request.
    pub fn answer(&self, body: &[u8]) -> Vec<u8> {
        let words = [self.code, VERSION | IS_ANSWER, body.len() as u32].map(u32::to_le_bytes);
        [words.as_flattened(), body].concat()
    }
}

impl Request {
    /// Parses the payload. Returns `None` if the request is malformed or unsupported.
    pub fn read(header: &Header, body: &[u8]) -> Option<Self> {
        let mut body = Fields(body);
        let request = match header.code {
            1 => Self::Features,
            2 => Self::SetFeatures(body.u64()?),
            3 | 4 => Self::Owner,
            5 => {
                let count = body.u32()? as usize;
                body.u32()?;
                let region = |_| {
                    Some(Region {
                        guest: body.u64()?,
                        size: body.u64()?,
                        user: body.u64()?,
                        offset: body.u64()?,
                    })
                };
                Self::Memory((0..count.min(MAX_REGIONS + 1)).map(region).collect::<Option<_>>()?)
            }
            6 => Self::Log { size: body.u64()?, offset: body.u64()? },
            8 => Self::Size(body.ring()?, body.u32()?),
            9 => {
                let (ring, flags) = (body.ring()?, body.u32()?);
                let (descriptors, used, available) = (body.u64()?, body.u64()?, body.u64()?);
                let log = Some(body.u64()?).filter(|_| flags & LOGS_USED != 0);
                Self::Addresses(ring, Addresses { descriptors, available, used, log })
            }
            10 => Self::Base(body.ring()?, body.u32()?),
            11 => {
                let ring = body.ring()?;
                body.u32()?;
                Self::Stop(ring)
            }
            code @ 12..=14 => {
                let word = body.u64()?;
                let ring = Some((word & 0xff) as usize).filter(|ring| *ring < 2)?;
                match (code, word & NO_DESCRIPTOR == 0) {
                    (12, true) => Self::Kick(ring),
                    // Polling a vring instead of waiting for kicks is not supported.
                    (12, false) => return None,
                    (13, has_descriptor) => Self::Call(ring, has_descriptor),
                    _ => Self::Error,
                }
            }
            15 => Self::ProtocolFeatures,
            16 => Self::SetProtocolFeatures(body.u64()?),
            18 => Self::Enable(body.ring()?, body.u32()? != 0),
            _ => return None,
        };
        body.0.is_empty().then_some(request)
    }
}

/// Reads payload fields. The protocol uses native byte order, which is little-endian on x86.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*field)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn ring(&mut self) -> Option<usize> {
        self.u32().map(|ring| ring as usize).filter(|ring| *ring < 2)
    }
}
