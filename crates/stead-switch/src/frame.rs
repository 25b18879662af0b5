//! Splits a byte stream into Ethernet frames and parses their headers. In the stream, each frame is preceded by its
//! length as a 4-byte big-endian number.

use stead_core::MacAddress;

/// Matches QEMU's `NET_BUFSIZE`: an MTU of 65535 plus all headers and tags.
pub const MAX_FRAME_BYTES: usize = 4096 + 65536;
/// Size of the length prefix.
pub const LENGTH_BYTES: usize = 4;
/// Two MAC addresses and the EtherType.
const HEADER_BYTES: usize = 14;
/// The EtherTypes of 802.1Q and 802.1ad VLAN tags.
const VLAN_ETHERTYPES: [[u8; 2]; 2] = [[0x81, 0x00], [0x88, 0xa8]];

/// An invalid length prefix. The stream cannot be resynchronised afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("frame length {0} exceeds the maximum of {MAX_FRAME_BYTES} bytes")]
pub struct TooLong(pub u32);

/// Reassembles frames from a stream that arrives in arbitrary chunks. Buffers at most one frame.
#[derive(Debug, Default)]
pub struct FrameReader {
    /// An incomplete frame, including its length prefix.
    partial: Vec<u8>,
}

impl FrameReader {
    /// Consumes the next chunk and calls `on_frame` for each frame that it completes.
    ///
    /// # Errors
    /// Fails on an invalid length prefix. The frames that precede it are still delivered, but the stream is unusable
    /// afterwards.
    pub fn read(&mut self, mut bytes: &[u8], mut on_frame: impl FnMut(&[u8])) -> Result<(), TooLong> {
        while !self.partial.is_empty() && !bytes.is_empty() {
            let whole = length(&self.partial)?.map_or(LENGTH_BYTES, |n| LENGTH_BYTES + n);
            let (more, rest) = bytes.split_at(bytes.len().min(whole - self.partial.len()));
            self.partial.extend_from_slice(more);
            bytes = rest;
            if length(&self.partial)? == Some(self.partial.len().saturating_sub(LENGTH_BYTES)) {
                on_frame(&self.partial[LENGTH_BYTES..]);
                self.partial.clear();
            }
        }
        // Complete frames are delivered without copying.
        while let Some(n) = length(bytes)? {
            let Some((frame, rest)) = bytes[LENGTH_BYTES..].split_at_checked(n) else { break };
            on_frame(frame);
            bytes = rest;
        }
        self.partial.extend_from_slice(bytes);
        Ok(())
    }
}

/// Validates the length prefixes of a stream and tracks frame boundaries, without buffering frames.
#[derive(Debug, Default)]
pub struct FrameTracker {
    /// The part of the next length prefix that has arrived.
    length: [u8; LENGTH_BYTES],
    length_bytes: usize,
    /// Bytes remaining in the current frame.
    rest: usize,
}

impl FrameTracker {
    /// Consumes the next chunk.
    ///
    /// # Errors
    /// Fails on an invalid length. The stream is unusable afterwards.
    pub fn advance(&mut self, mut bytes: &[u8]) -> Result<(), TooLong> {
        loop {
            let passed = self.rest.min(bytes.len());
            self.rest -= passed;
            let (more, after) =
                bytes[passed..].split_at((bytes.len() - passed).min(LENGTH_BYTES - self.length_bytes));
            if more.is_empty() {
                return Ok(());
            }
            self.length[self.length_bytes..][..more.len()].copy_from_slice(more);
            self.length_bytes += more.len();
            if let Some(length) = length(&self.length[..self.length_bytes])? {
                (self.rest, self.length_bytes) = (length, 0);
            }
            bytes = after;
        }
    }

    /// Returns whether the stream is at a frame boundary.
    pub fn is_at_boundary(&self) -> bool {
        self.length_bytes == 0 && self.rest == 0
    }
}

/// Parses the length prefix at the start of `bytes`. Returns `None` if it is incomplete.
fn length(bytes: &[u8]) -> Result<Option<usize>, TooLong> {
    let Some(length) = bytes.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length);
    match usize::try_from(length) {
        Ok(n) if n <= MAX_FRAME_BYTES => Ok(Some(n)),
        _ => Err(TooLong(length)),
    }
}

/// Returns the length prefix for `frame`.
///
/// # Panics
/// Panics if the frame is longer than [`MAX_FRAME_BYTES`]. This cannot happen for a frame from a [`FrameReader`].
pub fn length_prefix(frame: &[u8]) -> [u8; LENGTH_BYTES] {
    assert!(frame.len() <= MAX_FRAME_BYTES, "frame of {} bytes is too long", frame.len());
    (frame.len() as u32).to_be_bytes()
}

/// The Ethernet header fields that the switch uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub destination: MacAddress,
    pub source: MacAddress,
    /// The VLAN ID of the outermost tag, or 0 if the frame is untagged.
    pub vlan: u16,
}

impl Header {
    /// Returns `None` if the frame is shorter than an Ethernet header.
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let header = frame.first_chunk::<HEADER_BYTES>()?;
        let [d0, d1, d2, d3, d4, d5, s0, s1, s2, s3, s4, s5, t0, t1] = *header;
        let vlan = match frame[HEADER_BYTES..] {
            [high, low, ..] if VLAN_ETHERTYPES.contains(&[t0, t1]) => u16::from_be_bytes([high, low]) & 0xfff,
            _ => 0,
        };
        let (destination, source) =
            (MacAddress([d0, d1, d2, d3, d4, d5]), MacAddress([s0, s1, s2, s3, s4, s5]));
        Some(Self { destination, source, vlan })
    }
}

/// Returns the offset and EtherType of the payload, skipping any VLAN tags.
pub(crate) fn payload(frame: &[u8]) -> Option<(usize, [u8; 2])> {
    let mut at = HEADER_BYTES;
    loop {
        let kind = *frame.get(at - 2..)?.first_chunk()?;
        if !VLAN_ETHERTYPES.contains(&kind) {
            return Some((at, kind));
        }
        at += 4;
    }
}

/// Returns whether `address` is a multicast or broadcast address.
pub fn is_multicast(address: MacAddress) -> bool {
    address.0[0] & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    fn stream(frames: &[Vec<u8>]) -> Vec<u8> {
        frames.iter().flat_map(|f| [&length_prefix(f)[..], f].concat()).collect()
    }

    fn read<'p>(pieces: impl IntoIterator<Item = &'p [u8]>) -> (Vec<Vec<u8>>, Result<(), TooLong>) {
        let (mut reader, mut frames) = (FrameReader::default(), Vec::new());
        for piece in pieces {
            if let Err(e) = reader.read(piece, |frame| frames.push(frame.to_vec())) {
                return (frames, Err(e));
            }
        }
        (frames, Ok(()))
    }

    proptest! {
        #[test]
        fn chunking_does_not_change_the_frames(
            frames in vec(vec(any::<u8>(), 0..40), 0..12),
            cuts in vec(1usize..50, 1..20),
            is_broken: bool,
        ) {
            let mut bytes = stream(&frames);
            if is_broken {
                bytes.extend([0xff; 9]);
            }
            let (mut rest, mut pieces) = (&bytes[..], Vec::new());
            for cut in cuts.iter().cycle() {
                let (piece, after) = rest.split_at(rest.len().min(*cut));
                pieces.push(piece);
                rest = after;
                if rest.is_empty() {
                    break;
                }
            }
            let want = (frames, if is_broken { Err(TooLong(u32::MAX)) } else { Ok(()) });
            let mut watch = FrameTracker::default();
            prop_assert_eq!(pieces.iter().try_for_each(|piece| watch.advance(piece)), want.1);
            prop_assert!(is_broken || watch.is_at_boundary());
            prop_assert_eq!(read(pieces), want.clone());
            prop_assert_eq!(read([&bytes[..]]), want);
        }
    }

    #[test]
    fn maximum_frame_length_is_enforced() {
        let longest = vec![7; MAX_FRAME_BYTES];
        let bytes = stream(std::slice::from_ref(&longest));
        assert_eq!(read(bytes.chunks(1000)), (vec![longest], Ok(())));
        let more = MAX_FRAME_BYTES as u32 + 1;
        assert_eq!(read([&more.to_be_bytes()[..]]), (vec![], Err(TooLong(more))));
    }

    #[test]
    fn headers_show_addresses_and_vlan() {
        let mut frame = [[0xff; 6], [2, 0, 0, 0, 0, 1]].concat();
        assert_eq!(Header::parse(&frame), None);
        frame.extend([0x81, 0x00]);
        assert_eq!(Header::parse(&frame).unwrap().vlan, 0, "a truncated tag is ignored");
        // The priority bits are not part of the VLAN ID.
        frame.extend([0xe0, 0x2a, 0x08, 0x00]);
        let header = Header::parse(&frame).unwrap();
        assert!(is_multicast(header.destination) && !is_multicast(header.source));
        assert_eq!((header.source, header.vlan), (MacAddress([2, 0, 0, 0, 0, 1]), 42));
        frame[12..14].copy_from_slice(&[0x08, 0x00]);
        assert_eq!(Header::parse(&frame).unwrap().vlan, 0);
    }
}
