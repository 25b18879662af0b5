//! Reads the header of a qcow2 image, to find the other files that QEMU would open for it.
//!
//! The format is specified in QEMU's docs/interop/qcow2.rst.

use std::io::{self, Read, Seek, SeekFrom};

pub const MAGIC: [u8; 4] = *b"QFI\xfb";
/// The format's limit on the length of a backing file name.
const MAX_NAME_BYTES: u32 = 1023;
/// The incompatible-feature bit for an external data file.
pub const EXTERNAL_DATA: u64 = 1 << 2;

/// The qcow2 header fields that Stead uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The name of the backing file.
    pub backing: Option<String>,
    /// True if the image stores its data in an external file.
    pub external_data: bool,
    /// The virtual disk size.
    pub size_bytes: u64,
}

/// Returns true if `start` begins with the qcow2 magic number.
pub fn is_image(start: &[u8]) -> bool {
    start.starts_with(&MAGIC)
}

/// Reads a qcow2 header. Returns `None` if the header is invalid.
pub fn header(mut image: impl Read + Seek) -> io::Result<Option<Header>> {
    let mut fixed = [0; 104];
    let mut filled = 0;
    while filled < fixed.len() {
        match image.read(&mut fixed[filled..])? {
            0 => break,
            n => filled += n,
        }
    }
    let u32_at = |at: usize| u32::from_be_bytes([fixed[at], fixed[at + 1], fixed[at + 2], fixed[at + 3]]);
    let u64_at = |at: usize| (u64::from(u32_at(at)) << 32) | u64::from(u32_at(at + 4));
    // The header is 72 bytes long in version 2 and at least 104 bytes in version 3.
    let version = u32_at(4);
    let needed = match version {
        2 => 72,
        3 => 104,
        _ => return Ok(None),
    };
    if filled < needed || !is_image(&fixed) {
        return Ok(None);
    }
    let (offset, length) = (u64_at(8), u32_at(16));
    let backing = match offset {
        0 => None,
        _ if length == 0 || length > MAX_NAME_BYTES => return Ok(None),
        _ => {
            let mut name = vec![0; length as usize];
            image.seek(SeekFrom::Start(offset))?;
            image.read_exact(&mut name)?;
            match String::from_utf8(name) {
                Ok(name) if !name.contains('\0') => Some(name),
                _ => return Ok(None),
            }
        }
    };
    let external_data = version == 3 && u64_at(72) & EXTERNAL_DATA != 0;
    Ok(Some(Header { backing, external_data, size_bytes: u64_at(24) }))
}
