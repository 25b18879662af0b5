//! Parses the vhost-user messages that a basic virtio-net device needs. Names follow docs/interop/vhost-user.rst in
//! QEMU.
//!
//! The `vhost` crate is not used because it blocks indefinitely on partial messages and on a full socket.

/// Size of the message header: `request`, `flags` and `size`.
pub const HEADER_BYTES: usize = 12;
/// The largest payload of any supported request.
const MAX_PAYLOAD_BYTES: usize = 8 + MAX_REGIONS * REGION_BYTES;
/// Maximum number of regions in VHOST_USER_SET_MEM_TABLE. Each has a file descriptor.
pub const MAX_REGIONS: usize = 8;
const REGION_BYTES: usize = 32;

// Request codes.
const VHOST_USER_GET_FEATURES: u32 = 1;
const VHOST_USER_SET_FEATURES: u32 = 2;
const VHOST_USER_SET_OWNER: u32 = 3;
const VHOST_USER_RESET_OWNER: u32 = 4;
const VHOST_USER_SET_MEM_TABLE: u32 = 5;
const VHOST_USER_SET_LOG_BASE: u32 = 6;
const VHOST_USER_SET_VRING_NUM: u32 = 8;
const VHOST_USER_SET_VRING_ADDR: u32 = 9;
const VHOST_USER_SET_VRING_BASE: u32 = 10;
const VHOST_USER_GET_VRING_BASE: u32 = 11;
const VHOST_USER_SET_VRING_KICK: u32 = 12;
const VHOST_USER_SET_VRING_CALL: u32 = 13;
const VHOST_USER_SET_VRING_ERR: u32 = 14;
const VHOST_USER_GET_PROTOCOL_FEATURES: u32 = 15;
const VHOST_USER_SET_PROTOCOL_FEATURES: u32 = 16;
const VHOST_USER_SET_VRING_ENABLE: u32 = 18;

/// Bits of the header's `flags` field.
const VHOST_USER_VERSION: u32 = 1;
const VHOST_USER_REPLY_MASK: u32 = 1 << 2;
const VHOST_USER_NEED_REPLY_MASK: u32 = 1 << 3;
/// Set in the payload of SET_VRING_KICK, SET_VRING_CALL and SET_VRING_ERR if no file descriptor is attached.
const VHOST_USER_VRING_NOFD_MASK: u64 = 1 << 8;
/// Flag in SET_VRING_ADDR: writes to the used ring must be logged.
const VHOST_VRING_F_LOG: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    request: u32,
    /// The front-end expects a reply even if the request defines none.
    pub need_reply: bool,
    /// The payload size in bytes.
    pub size: usize,
}

/// A memory region description.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Region {
    pub guest_address: u64,
    pub size: u64,
    /// The address in the front-end process. Vring addresses use this address space.
    pub user_address: u64,
    /// The offset of the region in its file.
    pub mmap_offset: u64,
}

/// A vring address description, in the front-end's address space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VringAddr {
    pub desc_table: u64,
    pub avail_ring: u64,
    pub used_ring: u64,
    /// The guest address of the used ring, if writes to it must be logged.
    pub log: Option<u64>,
}

/// A front-end request. Vring 0 is the guest's receive queue, and vring 1 its transmit queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    GetFeatures,
    /// The virtio features that the guest driver accepted.
    SetFeatures(u64),
    GetProtocolFeatures,
    SetProtocolFeatures(u64),
    /// SET_OWNER or RESET_OWNER. Both are ignored.
    SetOwner,
    /// One file descriptor is attached for each region.
    SetMemTable(Vec<Region>),
    /// The dirty page log. Its file descriptor is attached.
    SetLogBase {
        size: u64,
        offset: u64,
    },
    /// Sets the queue size.
    SetVringNum(usize, u32),
    SetVringAddr(usize, VringAddr),
    /// Sets the next index in the available ring.
    SetVringBase(usize, u32),
    /// Stops the vring and returns its next available index.
    GetVringBase(usize),
    /// Sets the eventfd that signals new available buffers, and starts the vring.
    SetVringKick(usize),
    /// Sets the eventfd that signals used buffers. The flag is false if no eventfd is attached, which means that the
    /// driver polls.
    SetVringCall(usize, bool),
    /// Ignored: the switch reports errors by closing the connection.
    SetVringErr,
    SetVringEnable(usize, bool),
}

impl Header {
    /// Returns `None` if the header is not a valid request header.
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let mut fields = Fields(bytes);
        let (request, flags, size) = (fields.u32()?, fields.u32()?, fields.u32()? as usize);
        let is_request = flags & 3 == VHOST_USER_VERSION && flags & VHOST_USER_REPLY_MASK == 0;
        let need_reply = flags & VHOST_USER_NEED_REPLY_MASK != 0;
        (is_request && size <= MAX_PAYLOAD_BYTES).then_some(Self { request, need_reply, size })
    }

    /// Encodes a reply to this request.
    pub fn reply(&self, payload: &[u8]) -> Vec<u8> {
        let words = [self.request, VHOST_USER_VERSION | VHOST_USER_REPLY_MASK, payload.len() as u32]
            .map(u32::to_le_bytes);
        [words.as_flattened(), payload].concat()
    }
}

impl Request {
    /// Parses the payload. Returns `None` if the request is malformed or unsupported.
    pub fn parse(header: &Header, payload: &[u8]) -> Option<Self> {
        let mut payload = Fields(payload);
        let request = match header.request {
            VHOST_USER_GET_FEATURES => Self::GetFeatures,
            VHOST_USER_SET_FEATURES => Self::SetFeatures(payload.u64()?),
            VHOST_USER_SET_OWNER | VHOST_USER_RESET_OWNER => Self::SetOwner,
            VHOST_USER_SET_MEM_TABLE => {
                let count = payload.u32()? as usize;
                payload.u32()?;
                let region = |_| {
                    Some(Region {
                        guest_address: payload.u64()?,
                        size: payload.u64()?,
                        user_address: payload.u64()?,
                        mmap_offset: payload.u64()?,
                    })
                };
                Self::SetMemTable((0..count.min(MAX_REGIONS + 1)).map(region).collect::<Option<_>>()?)
            }
            VHOST_USER_SET_LOG_BASE => Self::SetLogBase { size: payload.u64()?, offset: payload.u64()? },
            VHOST_USER_SET_VRING_NUM => Self::SetVringNum(payload.vring_index()?, payload.u32()?),
            VHOST_USER_SET_VRING_ADDR => {
                let (ring, flags) = (payload.vring_index()?, payload.u32()?);
                let (desc_table, used_ring, avail_ring) = (payload.u64()?, payload.u64()?, payload.u64()?);
                let log = (flags & VHOST_VRING_F_LOG != 0).then_some(payload.u64()?);
                Self::SetVringAddr(ring, VringAddr { desc_table, avail_ring, used_ring, log })
            }
            VHOST_USER_SET_VRING_BASE => Self::SetVringBase(payload.vring_index()?, payload.u32()?),
            VHOST_USER_GET_VRING_BASE => {
                let ring = payload.vring_index()?;
                payload.u32()?;
                Self::GetVringBase(ring)
            }
            code @ (VHOST_USER_SET_VRING_KICK | VHOST_USER_SET_VRING_CALL | VHOST_USER_SET_VRING_ERR) => {
                let word = payload.u64()?;
                let ring = Some((word & 0xff) as usize).filter(|ring| *ring < 2)?;
                match (code, word & VHOST_USER_VRING_NOFD_MASK == 0) {
                    (VHOST_USER_SET_VRING_KICK, true) => Self::SetVringKick(ring),
                    // Polling a vring instead of waiting for kicks is not supported.
                    (VHOST_USER_SET_VRING_KICK, false) => return None,
                    (VHOST_USER_SET_VRING_CALL, has_descriptor) => Self::SetVringCall(ring, has_descriptor),
                    _ => Self::SetVringErr,
                }
            }
            VHOST_USER_GET_PROTOCOL_FEATURES => Self::GetProtocolFeatures,
            VHOST_USER_SET_PROTOCOL_FEATURES => Self::SetProtocolFeatures(payload.u64()?),
            VHOST_USER_SET_VRING_ENABLE => Self::SetVringEnable(payload.vring_index()?, payload.u32()? != 0),
            _ => return None,
        };
        payload.0.is_empty().then_some(request)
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

    fn vring_index(&mut self) -> Option<usize> {
        self.u32().map(|ring| ring as usize).filter(|ring| *ring < 2)
    }
}
