//! A vhost-user front-end written from the specification. The `vhost` crate is not used, because depending on it would
//! change the Cargo features of the shipped binaries.

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use std::{
    io,
    io::{IoSlice, Read},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
};

/// Header flags.
const VERSION: u32 = 1;
const NEEDS_REPLY: u32 = 1 << 3;
/// Protocol feature bits.
const LOG_SHMFD: u64 = 1 << 1;
const REPLY_ACK: u64 = 1 << 3;

/// Request codes.
#[derive(Debug, Clone, Copy)]
enum Message {
    GetFeatures = 1,
    SetFeatures = 2,
    SetOwner = 3,
    SetMemTable = 5,
    SetLogBase = 6,
    SetVringNum = 8,
    SetVringAddr = 9,
    SetVringBase = 10,
    GetVringBase = 11,
    SetVringKick = 12,
    SetVringCall = 13,
    GetProtocolFeatures = 15,
    SetProtocolFeatures = 16,
    SetVringEnable = 18,
}

/// A region of guest memory.
pub struct Region<'f> {
    /// The guest physical address.
    pub guest: u64,
    pub user: u64,
    pub bytes: u64,
    pub file: BorrowedFd<'f>,
}

/// Vring addresses in this process. `log` is a guest address.
pub struct Addresses {
    pub descriptors: u64,
    pub available: u64,
    pub used: u64,
    pub log: Option<u64>,
}

pub struct Frontend(pub UnixStream);

impl Frontend {
    /// Negotiates `features` and the REPLY_ACK and LOG_SHMFD protocol features.
    pub fn negotiate(&self, features: u64) {
        self.send(Message::SetOwner, 0, &[], None).unwrap();
        assert_eq!(self.query(Message::GetFeatures, &[]).unwrap() & features, features);
        let protocol = self.query(Message::GetProtocolFeatures, &[]).unwrap();
        assert_eq!(protocol & (LOG_SHMFD | REPLY_ACK), LOG_SHMFD | REPLY_ACK);
        self.send(Message::SetProtocolFeatures, 0, &protocol.to_le_bytes(), None).unwrap();
        self.set_features(features).unwrap();
    }

    pub fn set_features(&self, features: u64) -> io::Result<()> {
        self.send_with_ack(Message::SetFeatures, &features.to_le_bytes(), None)
    }

    pub fn set_memory(&self, region: &Region<'_>) -> io::Result<()> {
        let mut body = words(&[1, 0]);
        for word in [region.guest, region.bytes, region.user, 0] {
            body.extend(word.to_le_bytes());
        }
        self.send_with_ack(Message::SetMemTable, &body, Some(region.file))
    }

    pub fn set_log(&self, bytes: u64, file: BorrowedFd<'_>) -> io::Result<()> {
        let body = [bytes, 0].map(u64::to_le_bytes).concat();
        self.send_with_ack(Message::SetLogBase, &body, Some(file))
    }

    pub fn set_ring_size(&self, ring: u32, size: u32) -> io::Result<()> {
        self.send_with_ack(Message::SetVringNum, &words(&[ring, size]), None)
    }

    pub fn set_ring_base(&self, ring: u32, next: u32) -> io::Result<()> {
        self.send_with_ack(Message::SetVringBase, &words(&[ring, next]), None)
    }

    /// Stops a vring and returns its next available index.
    pub fn ring_base(&self, ring: u32) -> io::Result<u64> {
        Ok(self.query(Message::GetVringBase, &words(&[ring, 0]))? >> 32)
    }

    pub fn set_ring_addresses(&self, ring: u32, at: &Addresses) -> io::Result<()> {
        let mut body = words(&[ring, at.log.is_some().into()]);
        for word in [at.descriptors, at.used, at.available, at.log.unwrap_or(0)] {
            body.extend(word.to_le_bytes());
        }
        self.send_with_ack(Message::SetVringAddr, &body, None)
    }

    pub fn set_ring_kick(&self, ring: u64, event: impl AsFd) -> io::Result<()> {
        self.send_with_ack(Message::SetVringKick, &ring.to_le_bytes(), Some(event.as_fd()))
    }

    pub fn set_ring_call(&self, ring: u64, event: impl AsFd) -> io::Result<()> {
        self.send_with_ack(Message::SetVringCall, &ring.to_le_bytes(), Some(event.as_fd()))
    }

    pub fn enable_ring(&self, ring: u32) -> io::Result<()> {
        self.send_with_ack(Message::SetVringEnable, &words(&[ring, 1]), None)
    }

    fn send_with_ack(&self, message: Message, body: &[u8], file: Option<BorrowedFd<'_>>) -> io::Result<()> {
        self.send(message, NEEDS_REPLY, body, file)?;
        match self.read_reply()? {
            0 => Ok(()),
            code => Err(io::Error::other(format!("{message:?} failed with code {code}"))),
        }
    }

    fn query(&self, message: Message, body: &[u8]) -> io::Result<u64> {
        self.send(message, 0, body, None)?;
        self.read_reply()
    }

    fn send(
        &self,
        message: Message,
        flags: u32,
        body: &[u8],
        file: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let bytes = [&words(&[message as u32, VERSION | flags, body.len() as u32]), body].concat();
        let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut extra = SendAncillaryBuffer::new(&mut space);
        let files: Vec<_> = file.into_iter().collect();
        if !files.is_empty() {
            assert!(extra.push(SendAncillaryMessage::ScmRights(&files)));
        }
        let sent = sendmsg(&self.0, &[IoSlice::new(&bytes)], &mut extra, SendFlags::NOSIGNAL)?;
        assert_eq!(sent, bytes.len());
        Ok(())
    }

    fn read_reply(&self) -> io::Result<u64> {
        let (mut header, mut body) = ([0; 12], [0; 8]);
        (&self.0).read_exact(&mut header)?;
        assert_eq!(header[8..], 8u32.to_le_bytes(), "expected an 8-byte reply payload");
        (&self.0).read_exact(&mut body)?;
        Ok(u64::from_le_bytes(body))
    }
}

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}
