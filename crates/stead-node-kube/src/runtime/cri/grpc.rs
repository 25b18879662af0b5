//! Unary gRPC calls over a Unix socket, with one HTTP/2 connection (RFC 9113) for each call.
//!
//! The node makes five kinds of call, so a gRPC library would be far larger than its use.
//! Response headers are not decoded: a call has succeeded if the server sent a message.

use std::io;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
// Frame types and flags, from section 6.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const SETTINGS_INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
/// The frame size that every peer must accept, in bytes.
const MAX_FRAME: usize = 1 << 14;
/// The flow control window, in bytes. It is never replenished, so it also limits the response.
const WINDOW: u32 = 64 << 20;
/// A message starts with a compression flag and its length.
const MESSAGE_PREFIX: usize = 5;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns everything that the client sends for a call. `path` must be shorter than 127 bytes.
fn request(path: &str, message: &[u8]) -> Vec<u8> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    // Literal fields without indexing; see RFC 7541, section 6.2.2.
    let literal = |(name, value): (&str, &str)| {
        [&[0, name.len() as u8][..], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    let window = WINDOW.to_be_bytes();
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    let mut parts = vec![
        PREFACE.to_vec(),
        frame(SETTINGS, 0, 0, &[&SETTINGS_INITIAL_WINDOW_SIZE[..], &window].concat()),
        frame(WINDOW_UPDATE, 0, 0, &window),
        frame(HEADERS, END_HEADERS, 1, &headers.map(literal).concat()),
    ];
    parts.extend(body.chunks(MAX_FRAME).map(|chunk| frame(DATA, 0, 1, chunk)));
    parts.push(frame(DATA, END_STREAM, 1, &[]));
    parts.concat()
}

/// Calls the method at `path`, and returns the response message. The caller sets the timeout.
pub async fn call(socket: &str, path: &str, message: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(&request(path, message)).await?;
    let mut body = Vec::new();
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await?;
        let [high, middle, low, kind, flags, ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        stream.read_exact(&mut payload).await?;
        match kind {
            SETTINGS if flags & ACK == 0 => stream.write_all(&frame(SETTINGS, ACK, 0, &[])).await?,
            PING if flags & ACK == 0 => stream.write_all(&frame(PING, ACK, 0, &payload)).await?,
            DATA => body.extend(payload),
            HEADERS if flags & END_STREAM != 0 => break,
            RST_STREAM | GOAWAY => break,
            _ => {}
        }
    }
    let message = body.get(MESSAGE_PREFIX..).map(<[u8]>::to_vec);
    message.ok_or_else(|| io::Error::other("the container runtime reported an error; see its log"))
}
