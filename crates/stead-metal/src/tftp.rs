//! A read-only TFTP server for the two iPXE binaries (RFC 1350, with the options of RFCs 2347 to 2349). Once iPXE is
//! running, it downloads everything else over HTTP.
//!
//! [`Request::parse`] and [`Transfer`] have no side effects.

use crate::ServeError;
use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::{net::UdpSocket, sync::Semaphore, time::timeout};

/// iPXE for BIOS. It uses the firmware's own network driver (UNDI).
pub const FOR_BIOS: &str = "undionly.kpxe";
/// iPXE for UEFI on amd64.
pub const FOR_UEFI: &str = "ipxe.efi";
/// iPXE for UEFI that uses the firmware's own network driver (SNP). It is served under the name [`FOR_UEFI`].
pub const FOR_UEFI_SNP: &str = "snponly.efi";

const PORT: u16 = 69;
/// Block size in bytes, unless the client negotiates another.
const DEFAULT_BLOCK_SIZE: usize = 512;
/// The largest block that fits in one Ethernet frame.
const MAX_BLOCK_SIZE: usize = 1468;
const MAX_TRANSFERS: usize = 64;
/// How long to wait for an acknowledgement before retransmitting. It doubles each time (RFC 1123, section 4.2.3.2).
const ACK_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_RETRANSMITS: u32 = 4;

/// A read request (RRQ).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub file: String,
    /// The requested `blksize` option.
    pub block: Option<usize>,
    /// Whether the client sent the `tsize` option.
    pub wants_size: bool,
}

impl Request {
    /// Parses a read request. Returns `None` for any other packet.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let texts = packet.strip_prefix(&[0, 1])?.strip_suffix(&[0])?;
        // Some firmware copies DHCP's end option into the file name.
        let texts = texts.split(|byte| *byte == 0).map(|text| text.strip_suffix(&[0xff]).unwrap_or(text));
        let mut texts = texts.map(std::str::from_utf8);
        let (file, mode) = (texts.next()?.ok()?, texts.next()?.ok()?);
        // `netascii` mode would alter the binary.
        if !mode.eq_ignore_ascii_case("octet") {
            return None;
        }
        let mut request = Self { file: file.to_owned(), block: None, wants_size: false };
        while let (Some(Ok(name)), Some(Ok(value))) = (texts.next(), texts.next()) {
            match name.to_ascii_lowercase().as_str() {
                "blksize" => request.block = value.parse().ok().filter(|size| *size >= 8),
                "tsize" => request.wants_size = true,
                _ => {}
            }
        }
        Some(request)
    }
}

/// The state of one file transfer.
#[derive(Debug)]
pub struct Transfer {
    file: Arc<Vec<u8>>,
    block: usize,
    /// The option acknowledgement (OACK) packet. It is kept until the client has acknowledged it.
    oack: Option<Vec<u8>>,
    /// Number of blocks that the client has acknowledged.
    done: usize,
}

impl Transfer {
    pub fn new(request: &Request, file: Arc<Vec<u8>>) -> Self {
        let block = request.block.map(|size| size.min(MAX_BLOCK_SIZE));
        let mut agreed = vec![0, 6];
        let mut agree = |name: &str, value: usize| agreed.extend(format!("{name}\0{value}\0").into_bytes());
        if let Some(block) = block {
            agree("blksize", block);
        }
        if request.wants_size {
            agree("tsize", file.len());
        }
        let agreed = (agreed.len() > 2).then_some(agreed);
        Self { file, block: block.unwrap_or(DEFAULT_BLOCK_SIZE), oack: agreed, done: 0 }
    }

    /// Returns the next packet to send, or `None` once the transfer is complete. The last block is shorter than the
    /// block size.
    pub fn next(&self) -> Option<Vec<u8>> {
        if let Some(agreed) = &self.oack {
            return Some(agreed.clone());
        }
        let from = self.done * self.block;
        if from > self.file.len() {
            return None;
        }
        let bytes = &self.file[from..self.file.len().min(from + self.block)];
        // The block number wraps to 0 after 65,535.
        let [.., high, low] = (self.done + 1).to_be_bytes();
        let mut packet = vec![0, 3, high, low];
        packet.extend_from_slice(bytes);
        Some(packet)
    }

    /// Processes a packet from the client.
    pub fn receive(&mut self, packet: &[u8]) -> Reply {
        let [0, 4, high, low, ..] = packet else {
            // This is an error packet or a malformed packet. It cannot be a repeated read request, which would arrive
            // on another port.
            return Reply::Abort;
        };
        let number = u16::from_be_bytes([*high, *low]);
        if self.oack.is_some() && number == 0 {
            self.oack = None;
        } else if self.oack.is_none() && number == (self.done + 1) as u16 {
            self.done += 1;
        } else {
            return Reply::Duplicate;
        }
        Reply::Ack
    }
}

/// The meaning of a packet from the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// The client acknowledged the last packet, so the next one can be sent.
    Ack,
    /// A duplicate acknowledgement. Responding to it would double all further traffic (Sorcerer's Apprentice syndrome).
    Duplicate,
    /// The client aborted the transfer.
    Abort,
}

/// The served files, by name.
pub type Files = BTreeMap<&'static str, Arc<Vec<u8>>>;

/// Reads both iPXE binaries into memory. Each is at most a megabyte.
pub fn files(dir: &Path, for_uefi: &str) -> Result<Files, ServeError> {
    Ok(Files::from([
        (FOR_BIOS, read(&dir.join(FOR_BIOS))?.into()),
        (FOR_UEFI, read(&dir.join(for_uefi))?.into()),
    ]))
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, ServeError> {
    fs::read(path).map_err(|source| ServeError::File { what: "read", path: path.to_owned(), source })
}

pub async fn listen(address: IpAddr) -> Result<UdpSocket, ServeError> {
    let address = SocketAddr::new(address, PORT);
    UdpSocket::bind(address).await.map_err(|source| ServeError::Listen { what: "UDP", address, source })
}

/// Serves the files from the address `listen`, until the future is dropped.
pub async fn serve(socket: UdpSocket, listen: IpAddr, files: Files) {
    let permits = Arc::new(Semaphore::new(MAX_TRANSFERS));
    let mut packet = [0; 600];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut packet).await else { continue };
        let Some(request) = Request::parse(&packet[..length]) else {
            // Refuse only requests. Replying to an error packet could start an endless exchange.
            if let [0, 1 | 2, ..] = packet[..length] {
                let _ = socket.send_to(b"\0\x05\0\x04only octet reads\0", from).await;
            }
            continue;
        };
        // Some firmware requests a path, so use only the file name.
        let name = request.file.rsplit(['/', '\\']).next().unwrap_or_default();
        let Some(file) = files.get(name) else {
            let _ = socket.send_to(b"\0\x05\0\x01no such file\0", from).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let transfer = Transfer::new(&request, Arc::clone(file));
        tokio::spawn(async move {
            let _ = send(listen, from, transfer).await;
            drop(permit);
        });
    }
}

async fn send(listen: IpAddr, to: SocketAddr, mut transfer: Transfer) -> io::Result<()> {
    let socket = UdpSocket::bind(SocketAddr::new(listen, 0)).await?;
    socket.connect(to).await?;
    let mut tries = 0;
    while let Some(next) = transfer.next() {
        socket.send(&next).await?;
        match timeout(ACK_TIMEOUT * (1 << tries), await_reply(&socket, &mut transfer)).await {
            Ok(Reply::Abort) => break,
            Ok(_) => tries = 0,
            Err(_) if tries == MAX_RETRANSMITS => break,
            Err(_) => tries += 1,
        }
    }
    Ok(())
}

/// Waits for a client packet that is not a duplicate.
async fn await_reply(socket: &UdpSocket, transfer: &mut Transfer) -> Reply {
    let mut packet = [0; 600];
    loop {
        // The client has closed its port.
        let Ok(length) = socket.recv(&mut packet).await else { return Reply::Abort };
        match transfer.receive(&packet[..length]) {
            Reply::Duplicate => {}
            reply => return reply,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_request_is_read() {
        let packet = b"\0\x01ipxe.efi\0octet\0tsize\x000\0BLKSIZE\x001468\0windowsize\x004\0";
        let request = Request::parse(packet).unwrap();
        assert_eq!(request, Request { file: "ipxe.efi".into(), block: Some(1468), wants_size: true });
        assert_eq!(Request::parse(b"\0\x02ipxe.efi\0octet\0"), None, "write requests are not supported");
        assert_eq!(Request::parse(b"\0\x01ipxe.efi\0netascii\0"), None);
        assert_eq!(Request::parse(b"\0\x01ipxe.efi\xff\0octet\0").unwrap().file, "ipxe.efi");
    }

    #[test]
    fn options_are_agreed_on_first() {
        let request = Request { file: "x".into(), block: Some(9000), wants_size: true };
        let mut transfer = Transfer::new(&request, Arc::new(vec![7; 1468]));
        assert_eq!(transfer.next().unwrap(), b"\0\x06blksize\x001468\0tsize\x001468\0");
        assert_eq!(transfer.receive(&[0, 4, 0, 0]), Reply::Ack);
        assert_eq!(transfer.next().unwrap().len(), 4 + 1468);
        assert_eq!(transfer.receive(&[0, 4, 0, 1]), Reply::Ack);
        assert_eq!(transfer.receive(&[0, 4, 0, 1]), Reply::Duplicate);
        // If the file size is a multiple of the block size, an empty block ends the transfer.
        assert_eq!(transfer.next().unwrap(), [0, 3, 0, 2]);
        assert_eq!(transfer.receive(&[0, 4, 0, 2]), Reply::Ack);
        assert_eq!(transfer.next(), None);
        assert_eq!(transfer.receive(b"\0\x05\0\0stop\0"), Reply::Abort);
    }

    proptest! {
        /// The client receives the complete file despite lost and duplicated packets.
        #[test]
        fn every_file_arrives(length in 0usize..5000, lost in proptest::collection::vec(any::<bool>(), 64)) {
            let file: Vec<u8> = (0..length).map(|n| n as u8).collect();
            let request = Request { file: String::new(), block: None, wants_size: false };
            let mut transfer = Transfer::new(&request, Arc::new(file.clone()));
            let (mut received, mut last) = (Vec::new(), 0u16);
            let mut lost = lost.into_iter().chain(std::iter::repeat(false));
            while let Some(packet) = transfer.next() {
                if lost.next() == Some(true) {
                    continue;
                }
                let number = u16::from_be_bytes([packet[2], packet[3]]);
                if number == last + 1 {
                    received.extend_from_slice(&packet[4..]);
                    last = number;
                }
                if lost.next() != Some(true) {
                    let [high, low] = last.to_be_bytes();
                    prop_assert!(transfer.receive(&[0, 4, high, low]) != Reply::Abort);
                }
            }
            prop_assert_eq!(received, file);
        }
    }
}
