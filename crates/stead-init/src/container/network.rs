//! Passes a node's network namespace to the containers of other nodes, through a socket in a directory that they share.

use rustix::{
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recvmsg, sendmsg,
    },
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use std::{
    fs::{self, File},
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{fd::AsFd, unix::net::UnixStream},
    path::Path,
    thread,
    time::Duration,
};
use tokio::{io::AsyncReadExt, net::UnixListener};

const SOCKET: &str = "socket";
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Gives the namespace to each client. A connection stays open until the client or this node ends.
pub async fn lend(directory: &Path) -> io::Result<!> {
    let path = directory.join(SOCKET);
    stead_os::ignore_missing(fs::remove_file(&path))?;
    let listener = UnixListener::bind(path)?;
    let namespace = File::open("/proc/self/ns/net")?;
    loop {
        let (mut client, _) = listener.accept().await?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let descriptors = [namespace.as_fd()];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        if sendmsg(&client, &[IoSlice::new(b"n")], &mut control, SendFlags::NOSIGNAL).is_ok() {
            tokio::spawn(async move { client.read_u8().await });
        }
    }
}

/// Waits for the lender, and moves this process into its namespace. The returned connection closes when the lender stops.
pub fn borrow(directory: &Path) -> io::Result<UnixStream> {
    loop {
        if let Ok(lender) = UnixStream::connect(directory.join(SOCKET)) {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let _ = recvmsg(&lender, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC);
            if let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = control.drain().next()
                && let Some(namespace) = descriptors.next()
            {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
                return Ok(lender);
            }
        }
        thread::sleep(RETRY_INTERVAL);
    }
}
