//! TFTP for the two programs that firmware loads by it: iPXE, which speaks HTTP (RFC 1350, with the options of RFC 2347 to 2349).
//!
//! Reading only, and only these files. [`Request::parse`] and [`Transfer`] are pure.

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

/// Where the package `ipxe` has them.
pub const FOLDER: &str = "/usr/lib/ipxe";
/// For a BIOS: uses the network card by the firmware's own driver.
pub const FOR_BIOS: &str = "undionly.kpxe";
/// For UEFI on amd64.
pub const FOR_UEFI: &str = "ipxe.efi";

const PORT: u16 = 69;
/// Bytes of a block, unless another size was agreed on.
const USUAL_BLOCK: usize = 512;
/// What an Ethernet frame takes, without its headers.
const LARGEST_BLOCK: usize = 1468;
/// Transfers at once.
const MOST: usize = 64;
/// Time for an acknowledgement, and how often a block is sent again.
const PATIENCE: Duration = Duration::from_secs(1);
const TRIES: u32 = 6;

/// A request to read a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Its name.
    pub file: String,
    /// The size of blocks that is asked for.
    pub block: Option<usize>,
    /// Whether the file's size is asked for.
    pub wants_size: bool,
}

impl Request {
    /// Reads a packet; `None` for any other.
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let texts = packet.strip_prefix(&[0, 1])?.strip_suffix(&[0])?;
        let mut texts = texts.split(|byte| *byte == 0).map(std::str::from_utf8);
        let (file, mode) = (texts.next()?.ok()?, texts.next()?.ok()?);
        // `netascii` would change what is sent.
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

/// A file on its way.
#[derive(Debug)]
pub struct Transfer {
    file: Arc<Vec<u8>>,
    block: usize,
    /// The answer to the options, if there were some.
    agreed: Option<Vec<u8>>,
    /// Blocks that have arrived.
    done: usize,
}

impl Transfer {
    /// Begins one.
    pub fn new(request: &Request, file: Arc<Vec<u8>>) -> Self {
        let block = request.block.map(|size| size.min(LARGEST_BLOCK));
        let mut agreed = vec![0, 6];
        let mut agree = |name: &str, value: usize| agreed.extend(format!("{name}\0{value}\0").into_bytes());
        if let Some(block) = block {
            agree("blksize", block);
        }
        if request.wants_size {
            agree("tsize", file.len());
        }
        let agreed = (agreed.len() > 2).then_some(agreed);
        Self { file, block: block.unwrap_or(USUAL_BLOCK), agreed, done: 0 }
    }

    /// The packet that is next; `None` once all has arrived. The last block is a short one.
    pub fn next(&self) -> Option<Vec<u8>> {
        if let Some(agreed) = &self.agreed {
            return Some(agreed.clone());
        }
        let from = self.done * self.block;
        if from > self.file.len() {
            return None;
        }
        let bytes = &self.file[from..self.file.len().min(from + self.block)];
        // The number begins again at 0 after 65,535.
        let [.., high, low] = (self.done + 1).to_be_bytes();
        let mut packet = vec![0, 3, high, low];
        packet.extend_from_slice(bytes);
        Some(packet)
    }

    /// Takes a packet of the other side.
    pub fn take(&mut self, packet: &[u8]) -> Heard {
        let [0, 4, high, low, ..] = packet else {
            // An error, or nonsense: a repeated request comes from another port.
            return Heard::End;
        };
        let number = u16::from_be_bytes([*high, *low]);
        if self.agreed.is_some() && number == 0 {
            self.agreed = None;
        } else if self.agreed.is_none() && number == (self.done + 1) as u16 {
            self.done += 1;
        } else {
            return Heard::Nothing;
        }
        Heard::Arrival
    }
}

/// What a packet of the other side means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// The last packet has arrived: it is the next one's turn.
    Arrival,
    /// An older one has arrived once more. Who answers that sends everything twice from then on.
    Nothing,
    /// It wants no more.
    End,
}

/// The served files, by name.
pub type Files = BTreeMap<&'static str, Arc<Vec<u8>>>;

/// The files, read once: each has a megabyte at most.
///
/// # Errors
/// One is missing.
pub fn files(folder: &Path) -> Result<Files, ServeError> {
    let read = |name: &'static str| {
        let path = folder.join(name);
        let bytes = fs::read(&path).map_err(|source| ServeError::File { what: "read", path, source })?;
        Ok((name, Arc::new(bytes)))
    };
    [FOR_BIOS, FOR_UEFI].into_iter().map(read).collect()
}

/// Serves the files until it is dropped.
///
/// # Errors
/// It cannot listen.
pub async fn serve(listen: IpAddr, files: Files) -> Result<(), ServeError> {
    let address = SocketAddr::new(listen, PORT);
    let socket = UdpSocket::bind(address).await.map_err(|source| ServeError::Listen {
        what: "UDP",
        address,
        source,
    })?;
    let room = Arc::new(Semaphore::new(MOST));
    let mut packet = [0; 600];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut packet).await else { continue };
        let Some(request) = Request::parse(&packet[..length]) else { continue };
        // Some firmware names a path.
        let name = request.file.rsplit(['/', '\\']).next().unwrap_or_default();
        let Some(file) = files.get(name) else {
            let _ = socket.send_to(b"\0\x05\0\x01no such file\0", from).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&room).try_acquire_owned() else { continue };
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
        match timeout(PATIENCE, hear(&socket, &mut transfer)).await {
            Ok(Heard::End) => break,
            Ok(_) => tries = 0,
            Err(_) if tries == TRIES => break,
            Err(_) => tries += 1,
        }
    }
    Ok(())
}

/// Waits for news of the other side.
async fn hear(socket: &UdpSocket, transfer: &mut Transfer) -> Heard {
    let mut packet = [0; 600];
    loop {
        // Nobody listens there any more.
        let Ok(length) = socket.recv(&mut packet).await else { return Heard::End };
        match transfer.take(&packet[..length]) {
            Heard::Nothing => {}
            news => return news,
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
        assert_eq!(Request::parse(b"\0\x02ipxe.efi\0octet\0"), None, "it writes");
        assert_eq!(Request::parse(b"\0\x01ipxe.efi\0netascii\0"), None);
    }

    #[test]
    fn options_are_agreed_on_first() {
        let request = Request { file: "x".into(), block: Some(9000), wants_size: true };
        let mut transfer = Transfer::new(&request, Arc::new(vec![7; 1468]));
        assert_eq!(transfer.next().unwrap(), b"\0\x06blksize\x001468\0tsize\x001468\0");
        assert_eq!(transfer.take(&[0, 4, 0, 0]), Heard::Arrival);
        assert_eq!(transfer.next().unwrap().len(), 4 + 1468);
        assert_eq!(transfer.take(&[0, 4, 0, 1]), Heard::Arrival);
        assert_eq!(transfer.take(&[0, 4, 0, 1]), Heard::Nothing);
        // A file that ends with a whole block has an empty one behind it.
        assert_eq!(transfer.next().unwrap(), [0, 3, 0, 2]);
        assert_eq!(transfer.take(&[0, 4, 0, 2]), Heard::Arrival);
        assert_eq!(transfer.next(), None);
        assert_eq!(transfer.take(b"\0\x05\0\0stop\0"), Heard::End);
    }

    proptest! {
        /// Whatever gets lost or comes twice, the other side has the file in the end.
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
                    prop_assert!(transfer.take(&[0, 4, high, low]) != Heard::End);
                }
            }
            prop_assert_eq!(received, file);
        }
        #[test]
        fn any_packet_is_answered(packet in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _ = Request::parse(&packet);
            let mut transfer = Transfer::new(&Request { file: String::new(), block: None, wants_size: true }, Arc::default());
            let _ = transfer.take(&packet);
        }
    }
}
