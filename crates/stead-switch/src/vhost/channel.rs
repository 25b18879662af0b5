//! The non-blocking vhost-user socket. It buffers partial messages until they are complete.

use super::{
    VhostError,
    message::{HEADER_BYTES, Header, MAX_REGIONS, Request},
};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendFlags, recvmsg, send,
};
use std::{
    io::{self, IoSliceMut},
    mem::{self, MaybeUninit},
    os::{fd::OwnedFd, unix::net::UnixStream},
};

/// The socket and the partially received message.
#[derive(Debug)]
pub struct Channel {
    pub stream: UnixStream,
    bytes: Vec<u8>,
    files: Vec<OwnedFd>,
}

/// A request and the file descriptors that were sent with it.
pub struct Message {
    pub header: Header,
    pub request: Request,
    pub files: Vec<OwnedFd>,
}

impl Channel {
    /// Wraps a connected, non-blocking socket.
    pub fn new(stream: UnixStream) -> Self {
        Self { stream, bytes: Vec::new(), files: Vec::new() }
    }

    /// Returns the next request, or `None` if it has not fully arrived.
    pub fn next(&mut self) -> Result<Option<Message>, VhostError> {
        loop {
            let header = match self.bytes.first_chunk() {
                Some(bytes) => Some(Header::parse(bytes).ok_or(VhostError::InvalidRequest)?),
                None => None,
            };
            let whole = HEADER_BYTES + header.map_or(0, |header| header.size);
            if let Some(header) = header.filter(|_| self.bytes.len() == whole) {
                let request =
                    Request::parse(&header, &self.bytes[HEADER_BYTES..]).ok_or(VhostError::InvalidRequest)?;
                self.bytes.clear();
                return Ok(Some(Message { header, request, files: mem::take(&mut self.files) }));
            }
            if !self.read(whole - self.bytes.len())? {
                return Ok(None);
            }
        }
    }

    /// Reads at most `limit` bytes, so that file descriptors stay with their message. Returns `false` if no data is
    /// available.
    fn read(&mut self, limit: usize) -> Result<bool, VhostError> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_REGIONS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let old = self.bytes.len();
        self.bytes.resize(old + limit, 0);
        let mut parts = [IoSliceMut::new(&mut self.bytes[old..])];
        let read =
            recvmsg(&self.stream, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT);
        self.bytes.truncate(old + read.as_ref().map_or(0, |read| read.bytes));
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(files) = message {
                self.files.extend(files);
            }
        }
        match read {
            Ok(read) if read.flags.contains(ReturnFlags::CTRUNC) || self.files.len() > MAX_REGIONS => {
                Err(VhostError::FileDescriptors)
            }
            Ok(read) if read.bytes == 0 => Err(VhostError::Closed),
            Ok(_) => Ok(true),
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => Ok(false),
            Err(e) => Err(io::Error::from(e).into()),
        }
    }

    /// Sends a reply. The socket always has buffer space for the reply, unless the front-end has stopped reading.
    pub fn reply(&self, header: &Header, body: &[u8]) -> Result<(), VhostError> {
        let reply = header.reply(body);
        match send(&self.stream, &reply, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            Ok(sent) if sent == reply.len() => Ok(()),
            Ok(_) | Err(rustix::io::Errno::AGAIN) => Err(VhostError::ReplyBlocked),
            Err(e) => Err(io::Error::from(e).into()),
        }
    }
}
