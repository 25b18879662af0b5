//! Writes frames in the pcapng format (draft-ietf-opsawg-pcapng). Wireshark and tcpdump can read the file while it is
//! being written.
//!
//! One file can hold several links, and each frame records its link and direction.

use std::time::Duration;

/// The maximum number of bytes stored per frame, enough for the largest segment.
pub const SNAP_BYTES: u32 = 256 << 10;

const SECTION: u32 = 0x0a0d_0d0a;
const INTERFACE: u32 = 1;
const PACKET: u32 = 6;
/// The byte-order magic.
const MAGIC: u32 = 0x1a2b_3c4d;
const ETHERNET: u16 = 1;
// Option codes, whose meaning depends on the block type.
const USER_APPLICATION: u16 = 4;
const NAME: u16 = 2;
const RESOLUTION: u16 = 9;
const FLAGS: u16 = 2;

/// A captured frame.
#[derive(Debug, Clone, Copy)]
pub struct Frame<'b> {
    /// The index of the frame's link among those passed to [`header`].
    pub wire: u32,
    /// The capture time, since the Unix epoch.
    pub at: Duration,
    /// `true` if the node sent the frame, `false` if it received it.
    pub is_sent: bool,
    /// The captured bytes, which may be truncated.
    pub bytes: &'b [u8],
    /// The frame's original length.
    pub length: u32,
}

/// Returns the file header, with one interface description per named link.
pub fn header<'n>(wires: impl IntoIterator<Item = &'n str>) -> Vec<u8> {
    let mut section = Vec::new();
    section.extend(MAGIC.to_le_bytes());
    // Version 1.0, with an unspecified section length.
    section.extend([1_u16.to_le_bytes(), 0_u16.to_le_bytes()].concat());
    section.extend(u64::MAX.to_le_bytes());
    option(&mut section, USER_APPLICATION, concat!("stead ", env!("CARGO_PKG_VERSION")).as_bytes());
    let mut all = block(SECTION, section);
    for name in wires {
        let mut interface = [ETHERNET.to_le_bytes(), [0; 2]].concat();
        interface.extend(SNAP_BYTES.to_le_bytes());
        option(&mut interface, NAME, name.as_bytes());
        // Timestamps are in nanoseconds.
        option(&mut interface, RESOLUTION, &[9]);
        all.extend(block(INTERFACE, interface));
    }
    all
}

impl Frame<'_> {
    /// Encodes the frame as an Enhanced Packet Block.
    pub fn block(&self) -> Vec<u8> {
        let at = self.at.as_nanos() as u64;
        let numbers = [self.wire, (at >> 32) as u32, at as u32, self.bytes.len() as u32, self.length];
        let mut body: Vec<u8> = numbers.iter().flat_map(|n| n.to_le_bytes()).collect();
        body.extend(self.bytes);
        pad(&mut body);
        let direction: u32 = if self.is_sent { 2 } else { 1 };
        option(&mut body, FLAGS, &direction.to_le_bytes());
        block(PACKET, body)
    }
}

fn pad(bytes: &mut Vec<u8>) {
    bytes.resize(bytes.len().next_multiple_of(4), 0);
}

fn option(into: &mut Vec<u8>, code: u16, value: &[u8]) {
    into.extend(code.to_le_bytes());
    into.extend((value.len() as u16).to_le_bytes());
    into.extend(value);
    pad(into);
}

/// Encodes a block: terminates the option list and writes the total length at both ends.
fn block(kind: u32, mut body: Vec<u8>) -> Vec<u8> {
    body.extend([0; 4]);
    let length = (body.len() as u32 + 12).to_le_bytes();
    [&kind.to_le_bytes()[..], &length, &body, &length].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits a file into the type and body of each block.
    fn blocks(mut file: &[u8]) -> Vec<(u32, Vec<u8>)> {
        let mut found = Vec::new();
        while !file.is_empty() {
            let number = |at: usize| u32::from_le_bytes(file[at..at + 4].try_into().unwrap());
            let length = number(4) as usize;
            assert!(length.is_multiple_of(4) && number(length - 4) as usize == length);
            found.push((number(0), file[8..length - 4].to_vec()));
            file = &file[length..];
        }
        found
    }

    #[test]
    fn blocks_follow_each_other() {
        let mut file = header(["node1:eth1", "r:eth0"]);
        let frame = Frame { wire: 1, at: Duration::new(5, 7), is_sent: true, bytes: &[9; 61], length: 1000 };
        file.extend(frame.block());
        let blocks = blocks(&file);
        assert_eq!(blocks.iter().map(|(kind, _)| *kind).collect::<Vec<_>>(), [SECTION, 1, 1, 6]);
        assert_eq!(
            blocks[1].1[8..22],
            [2, 0, 10, 0, b'n', b'o', b'd', b'e', b'1', b':', b'e', b't', b'h', b'1']
        );
        let body = &blocks[3].1;
        let at = (5_000_000_007_u64 >> 32) as u32;
        assert_eq!(body[..12], [1_u32, at, 5_000_000_007_u64 as u32].map(u32::to_le_bytes).concat());
        assert_eq!((body[12], body[20], body[81]), (61, 9, 0), "padded to a multiple of four");
    }
}
