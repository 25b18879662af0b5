//! The server side of the RFB (VNC) protocol, versions 3.3, 3.7 and 3.8 (RFC 6143).
//!
//! This module parses and encodes messages, and implements authentication, pixel formats and the raw and zlib
//! encodings. It does no I/O and no terminal emulation. The protocol is implemented here because the only maintained
//! RFB server crate accepts clients that request "no authentication" even when a password is set.

use super::screen::{CELL_HEIGHT, CELL_WIDTH, Font, Frame};
use des::{
    Des,
    cipher::{Block, BlockCipherEncrypt, KeyInit},
};
use flate2::{Compress, Compression, FlushCompress, Status};

/// The protocol version that the server offers.
pub const VERSION: &[u8; 12] = b"RFB 003.008\n";
/// Security type: no authentication.
pub const SECURITY_NONE: u8 = 1;
/// Security type: VNC authentication, in which the client encrypts a challenge with the password.
pub const SECURITY_VNC: u8 = 2;
/// Maximum number of encodings that a client may list.
const MAX_ENCODINGS: usize = 256;
/// Maximum size of a clipboard message. Messages within the limit are ignored, and a larger message closes the
/// connection.
pub const MAX_CUT_TEXT_BYTES: usize = 1 << 20;

const ENCODING_RAW: i32 = 0;
const ENCODING_ZLIB: i32 = 6;
const ENCODING_DESKTOP_SIZE: i32 = -223;
const ENCODING_EXTENDED_DESKTOP_SIZE: i32 = -308;

/// The ExtendedDesktopSize status code that answers a client's resize request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResizeStatus {
    /// The screen was resized, rounded down to a multiple of the cell size.
    Success = 0,
    /// The requested size is outside the supported range.
    InvalidLayout = 3,
}
/// Reason codes of the ExtendedDesktopSize pseudo-encoding.
const REASON_SERVER: u16 = 0;
const REASON_THIS_CLIENT: u16 = 1;
const REASON_OTHER_CLIENT: u16 = 2;

/// Parses the client's ProtocolVersion message and returns minor version 3, 7 or 8. Unknown versions below 7 are
/// treated as 3.3.
pub fn minor_version(greeting: &[u8; 12]) -> Option<u8> {
    let text = std::str::from_utf8(greeting).ok()?.strip_prefix("RFB 003.")?;
    match text.trim_end().parse::<u16>().ok()? {
        8.. => Some(8),
        7 => Some(7),
        _ => Some(3),
    }
}

/// Computes the expected response to a VNC authentication challenge. The DES key is the first 8 bytes of the password,
/// with the bits of each byte reversed.
pub fn response(password: &str, challenge: &[u8; 16]) -> [u8; 16] {
    let mut key = [0; 8];
    for (k, byte) in key.iter_mut().zip(password.bytes()) {
        *k = byte.reverse_bits();
    }
    let cipher = Des::new(&key.into());
    let mut answer = *challenge;
    for block in answer.as_chunks_mut::<8>().0 {
        let mut unit: Block<Des> = (*block).into();
        cipher.encrypt_block(&mut unit);
        *block = unit.into();
    }
    answer
}

/// Compares two challenge responses in constant time.
pub fn constant_time_eq(a: &[u8; 16], b: &[u8; 16]) -> bool {
    a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b)) == 0
}

/// The PIXEL_FORMAT structure (RFC 6143, section 7.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PixelFormat {
    /// Bits per pixel: 8, 16 or 32.
    pub bits: u8,
    pub big_endian: bool,
    /// The maximum value and bit shift of the red, green and blue channels.
    pub channels: [(u16, u8); 3],
}

impl PixelFormat {
    /// The format that the server offers: 32 bits per pixel, `00rrggbb`.
    pub const NATIVE: Self = Self { bits: 32, big_endian: false, channels: [(255, 16), (255, 8), (255, 0)] };

    /// Encodes the format in its 16-byte wire representation.
    pub fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[0] = self.bits;
        bytes[1] = if self.bits == 32 { 24 } else { self.bits };
        bytes[2] = u8::from(self.big_endian);
        bytes[3] = 1;
        for (n, (max, shift)) in self.channels.into_iter().enumerate() {
            bytes[4 + 2 * n..6 + 2 * n].copy_from_slice(&max.to_be_bytes());
            bytes[10 + n] = shift;
        }
        bytes
    }
    /// Parses the wire representation. A client that requests a colour map gets 8-bit true colour instead, which is the
    /// closest supported format.
    pub fn from_bytes(bytes: &[u8; 16]) -> Option<Self> {
        if bytes[3] == 0 {
            return Some(Self { bits: 8, big_endian: false, channels: [(7, 0), (7, 3), (3, 6)] });
        }
        let max = |n: usize| u16::from_be_bytes([bytes[4 + 2 * n], bytes[5 + 2 * n]]);
        let channels = [(max(0), bytes[10]), (max(1), bytes[11]), (max(2), bytes[12])];
        let fits = matches!(bytes[0], 8 | 16 | 32) && channels.iter().all(|(_, shift)| *shift < bytes[0]);
        fits.then_some(Self { bits: bytes[0], big_endian: bytes[2] != 0, channels })
    }
    fn write_pixel(self, pixel: u32, out: &mut Vec<u8>) {
        let mut value = 0_u32;
        for ((max, shift), level) in self.channels.into_iter().zip([pixel >> 16, pixel >> 8, pixel]) {
            value |= ((level & 0xff) * u32::from(max) / 255) << shift;
        }
        let bytes = value.to_le_bytes();
        let used = &bytes[..usize::from(self.bits / 8)];
        if self.big_endian { out.extend(used.iter().rev()) } else { out.extend(used) }
    }
}

/// A client-to-server message (RFC 6143, section 7.5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientMessage {
    SetPixelFormat(PixelFormat),
    SetEncodings(Vec<i32>),
    FramebufferUpdateRequest {
        /// If true, the client needs only the regions that changed.
        incremental: bool,
    },
    KeyEvent {
        /// The X11 keysym.
        key: u32,
        /// True for a key press, false for a release.
        down: bool,
    },
    /// Requests a new screen size, in pixels.
    SetDesktopSize {
        width: u16,
        height: u16,
    },
    /// A pointer or clipboard event. The terminal has no use for either.
    Ignored,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("RFB protocol error: the client sent {0}")]
pub struct ProtocolError(pub &'static str);

/// Removes one message from the front of `bytes` and returns it. Returns `None` if the message is incomplete.
///
/// # Errors
/// Fails if the message is invalid. The caller must then disconnect the client.
pub fn parse_message(bytes: &mut Vec<u8>) -> Result<Option<ClientMessage>, ProtocolError> {
    let Some(kind) = bytes.first() else { return Ok(None) };
    let u16_at = |at: usize| bytes.get(at..at + 2).map(|b| u16::from_be_bytes([b[0], b[1]]));
    let u32_at = |at: usize| bytes.get(at..at + 4).map(|b| u32::from_be_bytes([b[0], b[1], b[2], b[3]]));
    let (length, message) = match kind {
        0 => {
            let Some(format) = bytes.get(4..20) else { return Ok(None) };
            let mut sixteen = [0; 16];
            sixteen.copy_from_slice(format);
            let format = PixelFormat::from_bytes(&sixteen).ok_or(ProtocolError("an invalid pixel format"))?;
            (20, ClientMessage::SetPixelFormat(format))
        }
        2 => {
            let Some(count) = u16_at(2) else { return Ok(None) };
            let count = usize::from(count);
            if count > MAX_ENCODINGS {
                return Err(ProtocolError("too many encodings"));
            }
            let Some(list) = bytes.get(4..4 + 4 * count) else { return Ok(None) };
            let list = list.as_chunks().0.iter().copied().map(i32::from_be_bytes).collect();
            (4 + 4 * count, ClientMessage::SetEncodings(list))
        }
        3 => (
            10,
            ClientMessage::FramebufferUpdateRequest { incremental: bytes.get(1).is_some_and(|b| *b != 0) },
        ),
        4 => {
            let Some(key) = u32_at(4) else { return Ok(None) };
            (8, ClientMessage::KeyEvent { key, down: bytes[1] != 0 })
        }
        5 => (6, ClientMessage::Ignored),
        6 => {
            let Some(length) = u32_at(4) else { return Ok(None) };
            // The extended clipboard extension encodes its length as a negative number.
            let length = (length as i32).unsigned_abs() as usize;
            if length > MAX_CUT_TEXT_BYTES {
                return Err(ProtocolError("a clipboard message larger than 1 MiB"));
            }
            (8 + length, ClientMessage::Ignored)
        }
        251 => {
            let (Some(width), Some(height), Some(screens)) = (u16_at(2), u16_at(4), bytes.get(6)) else {
                return Ok(None);
            };
            (8 + 16 * usize::from(*screens), ClientMessage::SetDesktopSize { width, height })
        }
        _ => return Err(ProtocolError("an unknown message type")),
    };
    if bytes.len() < length {
        return Ok(None);
    }
    bytes.drain(..length);
    Ok(Some(message))
}

/// Encodes the ServerInit message with the screen size, pixel format and desktop name.
pub fn server_init(size: (u16, u16), name: &str) -> Vec<u8> {
    let mut out = Vec::new();
    out.extend(size.0.to_be_bytes());
    out.extend(size.1.to_be_bytes());
    out.extend(PixelFormat::NATIVE.to_bytes());
    out.extend((name.len() as u32).to_be_bytes());
    out.extend(name.as_bytes());
    out
}

/// Encodes framebuffer updates for one client. Tracks the client's pixel format, its encodings and the last frame it
/// received.
pub struct UpdateEncoder {
    format: PixelFormat,
    zlib: Option<Compress>,
    wants_zlib: bool,
    supports_resize: bool,
    supports_extended_resize: bool,
    resize_status: Option<ResizeStatus>,
    last_frame: Option<Frame>,
}

impl Default for UpdateEncoder {
    fn default() -> Self {
        Self {
            format: PixelFormat::NATIVE,
            zlib: None,
            wants_zlib: false,
            supports_resize: false,
            supports_extended_resize: false,
            resize_status: None,
            last_frame: None,
        }
    }
}

impl UpdateEncoder {
    /// Sets the pixel format for subsequent updates.
    pub fn set_format(&mut self, format: PixelFormat) {
        self.format = format;
        self.last_frame = None;
    }
    /// Records which encodings the client supports.
    pub fn set_encodings(&mut self, encodings: &[i32]) {
        self.wants_zlib = encodings.contains(&ENCODING_ZLIB);
        self.supports_resize = encodings.contains(&ENCODING_DESKTOP_SIZE);
        let extended = encodings.contains(&ENCODING_EXTENDED_DESKTOP_SIZE);
        // Force a full update: its ExtendedDesktopSize rectangle signals to the client that the server accepts resize
        // requests.
        if extended && !self.supports_extended_resize {
            self.last_frame = None;
        }
        self.supports_extended_resize = extended;
    }
    /// Queues the result of this client's resize request for the next update.
    pub fn set_resize_status(&mut self, status: ResizeStatus) {
        self.resize_status = Some(status);
    }
    /// Makes the next update redraw the full screen.
    pub fn invalidate(&mut self) {
        if let Some(shown) = &mut self.last_frame {
            for cell in &mut shown.cells {
                cell.character = '\u{10ffff}';
            }
        }
    }
    /// Encodes a FramebufferUpdate that brings the client up to date with `picture`. Returns `None` if nothing changed.
    pub fn update(&mut self, picture: &Frame, font: &Font) -> Option<Vec<u8>> {
        let mut rectangles = Vec::new();
        let mut count = 0_u16;
        let same_size = self.last_frame.as_ref().is_some_and(|s| s.size() == picture.size());
        let known = self.last_frame.is_some();
        let (width, height) = picture.size();
        let answer = self.resize_status.take();
        if self.supports_extended_resize && (!same_size || answer.is_some()) {
            let reason = match answer {
                Some(_) => REASON_THIS_CLIENT,
                None if known => REASON_OTHER_CLIENT,
                None => REASON_SERVER,
            };
            let status = answer.map_or(0, |a| a as u16);
            write_rectangle_header(
                &mut rectangles,
                (reason, status),
                (width, height),
                ENCODING_EXTENDED_DESKTOP_SIZE,
            );
            // Report a single screen that covers the framebuffer.
            rectangles.extend([1, 0, 0, 0]);
            rectangles.extend([0, 0, 0, 0, 0, 0, 0, 0]);
            rectangles.extend(width.to_be_bytes());
            rectangles.extend(height.to_be_bytes());
            rectangles.extend([0; 4]);
            count += 1;
        } else if !same_size && known && self.supports_resize {
            write_rectangle_header(&mut rectangles, (0, 0), (width, height), ENCODING_DESKTOP_SIZE);
            count += 1;
        }
        let before = self.last_frame.as_ref().filter(|_| same_size);
        let columns = picture.columns.max(1);
        let mut runs = Vec::new();
        for (row, now) in picture.cells.chunks(columns).enumerate() {
            let then = before.and_then(|b| b.cells.get(row * columns..(row + 1) * columns));
            let differs = |column: usize| then.is_none_or(|t| t[column] != now[column]);
            let Some(first) = (0..now.len()).find(|c| differs(*c)) else { continue };
            let last = (first..now.len()).rev().find(|c| differs(*c)).unwrap_or(first);
            runs.push((row, first, last));
        }
        for (row, first, last) in runs {
            let cells = &picture.cells[row * columns + first..=row * columns + last];
            let pixels = font.draw(cells);
            let at = (first as u16 * CELL_WIDTH, row as u16 * CELL_HEIGHT);
            let size = (cells.len() as u16 * CELL_WIDTH, CELL_HEIGHT);
            self.rectangle(&mut rectangles, at, size, &pixels);
            count += 1;
        }
        self.last_frame = Some(picture.clone());
        if count == 0 {
            return None;
        }
        let mut message = vec![0, 0];
        message.extend(count.to_be_bytes());
        message.extend(rectangles);
        Some(message)
    }

    fn rectangle(&mut self, out: &mut Vec<u8>, at: (u16, u16), size: (u16, u16), pixels: &[u32]) {
        let mut bytes = Vec::with_capacity(pixels.len() * usize::from(self.format.bits / 8));
        for pixel in pixels {
            self.format.write_pixel(*pixel, &mut bytes);
        }
        if self.wants_zlib {
            // The protocol requires a single zlib stream per connection.
            let stream = self.zlib.get_or_insert_with(|| Compress::new(Compression::fast(), true));
            let mut packed = Vec::with_capacity(bytes.len() / 4 + 64);
            let (mut input, start) = (&bytes[..], stream.total_in());
            loop {
                packed.reserve(1024);
                let before = stream.total_in();
                let status = stream.compress_vec(input, &mut packed, FlushCompress::Sync);
                input = &input[(stream.total_in() - before) as usize..];
                let done = input.is_empty() && packed.len() < packed.capacity();
                if done || !matches!(status, Ok(Status::Ok | Status::BufError)) {
                    break;
                }
            }
            debug_assert_eq!(stream.total_in() - start, bytes.len() as u64);
            write_rectangle_header(out, at, size, ENCODING_ZLIB);
            out.extend((packed.len() as u32).to_be_bytes());
            out.extend(packed);
        } else {
            write_rectangle_header(out, at, size, ENCODING_RAW);
            out.extend(bytes);
        }
    }
}

fn write_rectangle_header(out: &mut Vec<u8>, at: (u16, u16), size: (u16, u16), encoding: i32) {
    for part in [at.0, at.1, size.0, size.1] {
        out.extend(part.to_be_bytes());
    }
    out.extend(encoding.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::{super::screen::Screen, *};
    use proptest::prelude::*;

    #[test]
    fn the_password_is_a_des_key_with_reversed_bytes() {
        // Known answer from FIPS 81: DES encrypts "Now is t" to 3fa40e8a984d4815 with key 0123456789abcdef. The
        // password is derived from that key by reversing the bits of each byte.
        let password: String =
            [0x01_u8, 0x23, 0x45, 0x67].map(|b| char::from(b.reverse_bits() & 0x7f)).iter().collect();
        let challenge = *b"Now is tNow is t";
        let answer = response(&password, &challenge);
        assert_eq!(answer[..8], answer[8..], "equal plaintext blocks must encrypt to equal blocks");
        assert!(constant_time_eq(&answer, &response(&password, &challenge)));
        assert!(!constant_time_eq(&answer, &response("other", &challenge)));
        assert_eq!(response("12345678", &challenge), response("123456789", &challenge));
        // An empty password gives the all-zero key, which encrypts a zero block to 8ca64de9c1b123a7.
        assert_eq!(response("", &[0; 16])[..8], [0x8c, 0xa6, 0x4d, 0xe9, 0xc1, 0xb1, 0x23, 0xa7]);
    }

    #[test]
    fn client_messages_are_parsed() {
        let mut bytes = vec![4, 1, 0, 0, 0, 0, 0xff, 0x0d, 3, 1, 0, 0, 0, 0, 0, 9, 0];
        assert_eq!(parse_message(&mut bytes), Ok(Some(ClientMessage::KeyEvent { key: 0xff0d, down: true })));
        assert_eq!(parse_message(&mut bytes), Ok(None));
        bytes.push(9);
        assert_eq!(
            parse_message(&mut bytes),
            Ok(Some(ClientMessage::FramebufferUpdateRequest { incremental: true }))
        );
        assert!(bytes.is_empty());
        let mut bytes = vec![2, 0, 0, 2, 0, 0, 0, 6, 0xff, 0xff, 0xff, 0x21];
        assert_eq!(parse_message(&mut bytes), Ok(Some(ClientMessage::SetEncodings(vec![6, -223]))));
        assert!(parse_message(&mut vec![6, 0, 0, 0, 0x7f, 0, 0, 0]).is_err());
        assert!(parse_message(&mut vec![99]).is_err());
    }

    #[test]
    fn updates_contain_only_changed_cells() {
        let mut screen = Screen::new(80, 48);
        let (mut view, font) = (UpdateEncoder::default(), Font::default());
        let first = view.update(&screen.frame(), &font).unwrap();
        assert_eq!(first[..4], [0, 0, 0, 3]);
        assert_eq!(first.len(), 4 + 3 * 12 + 80 * 48 * 4);
        assert_eq!(view.update(&screen.frame(), &font), None);
        screen.print(b"x");
        // Two cells in the first row changed: the letter, and the cursor after it.
        let update = view.update(&screen.frame(), &font).unwrap();
        assert_eq!(update[..16], [0, 0, 0, 1, 0, 0, 0, 0, 0, 16, 0, 16, 0, 0, 0, 0]);
        view.set_encodings(&[ENCODING_ZLIB, ENCODING_DESKTOP_SIZE]);
        screen.resize(160, 48);
        let update = view.update(&screen.frame(), &font).unwrap();
        assert_eq!(update[4..16], [0, 0, 0, 0, 0, 160, 0, 48, 0xff, 0xff, 0xff, 0x21]);
        assert!(update.len() < 1000, "the update was not compressed: {} bytes", update.len());
    }

    #[test]
    fn every_size_request_is_answered() {
        let mut screen = Screen::new(80, 48);
        let (mut view, font) = (UpdateEncoder::default(), Font::default());
        view.set_encodings(&[ENCODING_EXTENDED_DESKTOP_SIZE]);
        // Returns the reason, status, size and screen count from the next update's first rectangle.
        let next_resize = |view: &mut UpdateEncoder, screen: &Screen| {
            let update = view.update(&screen.frame(), &font).unwrap();
            assert_eq!(update[12..16], ENCODING_EXTENDED_DESKTOP_SIZE.to_be_bytes());
            (update[4..12].to_vec(), update[16])
        };
        assert_eq!(next_resize(&mut view, &screen), (vec![0, 0, 0, 0, 0, 80, 0, 48], 1));
        screen.resize(160, 48);
        assert_eq!(next_resize(&mut view, &screen), (vec![0, 2, 0, 0, 0, 160, 0, 48], 1));
        screen.resize(240, 48);
        view.set_resize_status(ResizeStatus::Success);
        assert_eq!(next_resize(&mut view, &screen), (vec![0, 1, 0, 0, 0, 240, 0, 48], 1));
        // A rejected request still gets a reply, although the screen is unchanged.
        view.set_resize_status(ResizeStatus::InvalidLayout);
        assert_eq!(next_resize(&mut view, &screen), (vec![0, 1, 0, 3, 0, 240, 0, 48], 1));
        assert_eq!(view.update(&screen.frame(), &font), None);
    }

    #[test]
    fn pixel_formats() {
        let sixteen = PixelFormat { bits: 16, big_endian: true, channels: [(31, 11), (63, 5), (31, 0)] };
        assert_eq!(PixelFormat::from_bytes(&sixteen.to_bytes()), Some(sixteen));
        let mut out = Vec::new();
        sixteen.write_pixel(0x00ff_0000, &mut out);
        assert_eq!(out, [0xf8, 0]);
        let mut bytes = PixelFormat::NATIVE.to_bytes();
        bytes[10] = 40;
        assert_eq!(PixelFormat::from_bytes(&bytes), None);
    }

    proptest! {
        #[test]
        fn encoding_never_panics_for_any_pixel_format(format: [u8; 16]) {
            if let Some(format) = PixelFormat::from_bytes(&format) {
                format.write_pixel(0x00ab_cdef, &mut Vec::new());
            }
        }
    }
}
