//! Forwards a published UDP port. Each client gets its own socket in the cluster's network namespace, so that the node's
//! replies return to that client.

use crate::netns;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use std::{
    collections::HashMap,
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsFd, AsRawFd, OwnedFd},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    io::Interest,
    net::UdpSocket,
    task::{AbortHandle, JoinSet},
};

/// The most clients of one port. A further one replaces the client that has been silent for longest.
const MAX_CLIENTS: usize = 256;
/// How long a client keeps its socket, and so its source port, without sending.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
const MAX_DATAGRAM_BYTES: usize = 64 << 10;

/// A client, and the address of this host that it has sent to. It accepts replies only from that address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Client {
    address: SockaddrStorage,
    local: Local,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Local {
    V4(nix::libc::in_pktinfo),
    V6(nix::libc::in6_pktinfo),
}

/// Opens the published port.
pub(super) async fn listen(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address).await?;
    match address {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
    }
    Ok(socket)
}

fn receive(listener: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Client)> {
    let (mut data, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(nix::libc::in6_pktinfo));
    let message = recvmsg(listener.as_raw_fd(), &mut data, Some(&mut control), MsgFlags::empty())?;
    let local = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(Local::V4(info)),
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(Local::V6(info)),
        _ => None,
    });
    let (address, local) = message.address.zip(local).ok_or(io::ErrorKind::InvalidData)?;
    Ok((message.bytes, Client { address, local }))
}

fn reply(listener: &UdpSocket, client: &Client, data: &[u8]) -> io::Result<usize> {
    let from = match &client.local {
        Local::V4(info) => ControlMessage::Ipv4PacketInfo(info),
        Local::V6(info) => ControlMessage::Ipv6PacketInfo(info),
    };
    Ok(sendmsg(
        listener.as_raw_fd(),
        &[IoSlice::new(data)],
        &[from],
        MsgFlags::empty(),
        Some(&client.address),
    )?)
}

struct Flow {
    socket: Arc<UdpSocket>,
    last_used: Instant,
    replies: AbortHandle,
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.replies.abort();
    }
}

/// Forwards datagrams until the future is dropped. `target` returns the node's current address.
pub(super) async fn serve(listener: UdpSocket, netns: Arc<OwnedFd>, target: impl Fn() -> SocketAddr) {
    let listener = Arc::new(listener);
    let mut flows: HashMap<(Client, SocketAddr), Flow> = HashMap::new();
    let mut tasks = JoinSet::new();
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let received = listener.async_io(Interest::READABLE, || receive(&listener, &mut buffer)).await;
        let Ok((length, client)) = received else { continue };
        let key = (client, target());
        if !flows.contains_key(&key) {
            let oldest =
                flows.values().map(|flow| flow.last_used).min().filter(|_| flows.len() >= MAX_CLIENTS);
            flows.retain(|_, flow| flow.last_used.elapsed() < IDLE_TIMEOUT && Some(flow.last_used) != oldest);
            while tasks.try_join_next().is_some() {}
            let Ok(socket) = connect(&netns, key.1).map(Arc::new) else { continue };
            let replies = tasks.spawn(relay_replies(Arc::clone(&socket), Arc::clone(&listener), client));
            flows.insert(key, Flow { socket, last_used: Instant::now(), replies });
        }
        if let Some(flow) = flows.get_mut(&key) {
            flow.last_used = Instant::now();
            // An error may be left over from an earlier datagram that the node refused.
            if flow.socket.send(&buffer[..length]).await.is_err() {
                let _ = flow.socket.send(&buffer[..length]).await;
            }
        }
    }
}

fn connect(netns: &OwnedFd, target: SocketAddr) -> io::Result<UdpSocket> {
    let socket = netns::inside(netns.as_fd(), || {
        stead_os::route::check(target.ip(), &[])?;
        let any: IpAddr =
            if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        std::net::UdpSocket::bind((any, 0))
    })?;
    socket.connect(target)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

async fn relay_replies(node: Arc<UdpSocket>, listener: Arc<UdpSocket>, client: Client) {
    let mut buffer = Vec::with_capacity(MAX_DATAGRAM_BYTES);
    loop {
        buffer.clear();
        if node.recv_buf(&mut buffer).await.is_ok() {
            let _ = listener.async_io(Interest::WRITABLE, || reply(&listener, &client, &buffer)).await;
        }
    }
}
