//! A small DHCPv4 client (RFC 2131) that configures an interface's address, routes, MTU and nameservers, and renews
//! the lease.
//!
//! Requests set the broadcast flag while the interface has no address.

pub mod message;

use super::files;
use crate::handle::Handle;
use dhcproto::v4::{CLIENT_PORT, Message, MessageType, SERVER_PORT};
use ipnet::IpNet;
use message::{Lease, Request, decode_reply};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddrV4},
    path::Path,
    time::Duration,
};
use stead_netlink::Netlink;
use stead_spec::{agent::EventKind, node::NetworkSpec};
use tokio::{net::UdpSocket, sync::oneshot, time::Instant};

/// Resolves when an interface has obtained its first lease.
pub type FirstLease = oneshot::Receiver<()>;

/// Initial reply timeout, which doubles after each attempt. RFC 2131 suggests 4 s, but that is meant for large
/// networks.
const INITIAL_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_TIMEOUT: Duration = Duration::from_secs(16);

/// Spawns a task that maintains a lease on an interface for as long as the node runs.
pub fn start(interface: String, spec: NetworkSpec, netlink: Netlink, handle: Handle) -> FirstLease {
    let (sender, first) = oneshot::channel();
    tokio::spawn(async move {
        let mut first = Some(sender);
        let mut warned = false;
        let mut wait = INITIAL_TIMEOUT;
        loop {
            let client = match Client::open(&interface, &netlink).await {
                Ok(client) => client,
                Err(e) => {
                    if !std::mem::replace(&mut warned, true) {
                        handle.warn(format!("DHCP on {interface}: {e}"));
                    }
                    tokio::time::sleep(wait).await;
                    wait = (wait * 2).min(MAX_TIMEOUT);
                    continue;
                }
            };
            client.maintain_lease(&spec, &netlink, &handle, &mut first).await;
        }
    });
    first
}

struct Client {
    interface: String,
    index: u32,
    mac: [u8; 6],
    socket: UdpSocket,
    hostname: String,
}

impl Client {
    async fn open(interface: &str, netlink: &Netlink) -> io::Result<Self> {
        let links = netlink.links().await.map_err(io::Error::other)?;
        let link = links
            .into_iter()
            .find(|l| l.name == interface)
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the interface does not exist"))?;
        let mac = link.mac.ok_or_else(|| io::Error::other("the interface has no MAC address"))?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
        let socket = UdpSocket::from_std(socket.into())?;
        // Bind to the device first. Sockets can share the port only if they are bound to different devices.
        socket.bind_device(Some(interface.as_bytes()))?;
        bind(&socket, &SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, CLIENT_PORT))?;
        socket.set_broadcast(true)?;
        let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Ok(Self { interface: interface.to_owned(), index: link.index, mac: mac.0, socket, hostname })
    }

    /// Obtains a lease and renews it, returning when it is lost.
    async fn maintain_lease(
        &self,
        spec: &NetworkSpec,
        netlink: &Netlink,
        handle: &Handle,
        first: &mut Option<oneshot::Sender<()>>,
    ) {
        let mut lease = self.acquire().await;
        handle.event(EventKind::Network, format!("lease {} on {}", lease.address, self.interface));
        loop {
            for reason in self.configure(&lease, spec, netlink).await {
                handle.warn(format!("DHCP on {}: {reason}", self.interface));
            }
            if let Some(first) = first.take() {
                let _ = first.send(());
            }
            let got = Instant::now();
            tokio::time::sleep(lease.renew).await;
            match self.renew(&lease, got + lease.duration).await {
                Some(new) => {
                    if new.address != lease.address {
                        netlink.remove_address(self.index, IpNet::V4(lease.address)).await;
                    }
                    for route in lease.routes.iter().filter(|route| !new.routes.contains(route)) {
                        let _ = netlink.remove_route(self.index, route.to).await;
                    }
                    lease = new;
                }
                None => {
                    handle.warn(format!("DHCP lease on {} was not renewed", self.interface));
                    netlink.remove_address(self.index, IpNet::V4(lease.address)).await;
                    return;
                }
            }
        }
    }

    /// Repeats DHCPDISCOVER and DHCPREQUEST until a lease is granted.
    async fn acquire(&self) -> Lease {
        let mut wait = INITIAL_TIMEOUT;
        loop {
            let next_attempt = Instant::now() + wait;
            let (id, all) = (transaction_id(), Ipv4Addr::BROADCAST);
            if let Some(offer) = self.exchange(Request::Discover, id, all, wait).await
                && let Some(request) = Request::accepting(&offer)
                && let Some(reply) = self.exchange(request, id, all, wait).await
                && let Some(lease) = Lease::from_ack(&reply)
            {
                return lease;
            }
            // An attempt fails at once if the interface is down or the server refuses.
            tokio::time::sleep_until(next_attempt).await;
            wait = (wait * 2).min(MAX_TIMEOUT);
        }
    }

    /// Renews the lease with the server that granted it. After 7/8 of the lease duration (T2), any server may renew it.
    /// Returns `None` if the lease is lost.
    async fn renew(&self, lease: &Lease, end: Instant) -> Option<Lease> {
        let rebind = end - lease.duration / 8;
        let mut wait = Duration::from_secs(1);
        while Instant::now() < end {
            let to = if Instant::now() < rebind { lease.server } else { Ipv4Addr::BROADCAST };
            let request = Request::Renew { address: lease.address.addr() };
            if let Some(reply) = self.exchange(request, transaction_id(), to, wait).await {
                return Lease::from_ack(&reply);
            }
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(MAX_TIMEOUT);
        }
        None
    }

    /// Sends a request and waits for a matching reply: an offer for a discovery, and otherwise an ACK or a NAK.
    async fn exchange(&self, request: Request, id: u32, to: Ipv4Addr, wait: Duration) -> Option<Message> {
        let expected: &[MessageType] = match request {
            Request::Discover => &[MessageType::Offer],
            _ => &[MessageType::Ack, MessageType::Nak],
        };
        self.socket.send_to(&request.encode(id, self.mac, &self.hostname)?, (to, SERVER_PORT)).await.ok()?;
        let deadline = Instant::now() + wait;
        // A reply fits in one Ethernet frame.
        let mut buffer = [0u8; 1500];
        loop {
            let (n, _) =
                tokio::time::timeout_at(deadline, self.socket.recv_from(&mut buffer)).await.ok()?.ok()?;
            if let Some(reply) = decode_reply(&buffer[..n], id, self.mac)
                && reply.opts().msg_type().is_some_and(|kind| expected.contains(&kind))
            {
                return Some(reply);
            }
        }
    }

    async fn configure(&self, lease: &Lease, spec: &NetworkSpec, netlink: &Netlink) -> Vec<String> {
        let mut errors = Vec::new();
        if let Err(e) = netlink.add_address(self.index, IpNet::V4(lease.address)).await {
            errors.push(stead_os::chain(&e));
        }
        for route in &lease.routes {
            errors.extend(netlink.add_route(self.index, route).await.err().map(|e| stead_os::chain(&e)));
        }
        // The spec takes precedence over the server.
        let has_own_mtu = spec.interfaces.iter().any(|own| own.name == self.interface && own.mtu.is_some());
        if let Some(mtu) = lease.mtu.filter(|_| !has_own_mtu) {
            errors.extend(netlink.set_mtu(&self.interface, mtu).await.err().map(|e| stead_os::chain(&e)));
        }
        if spec.nameservers.is_empty() && !lease.nameservers.is_empty() {
            let servers: Vec<IpAddr> = lease.nameservers.iter().map(|a| IpAddr::V4(*a)).collect();
            let search = if spec.search.is_empty() {
                lease.domain.clone().into_iter().collect()
            } else {
                spec.search.clone()
            };
            if let Err(e) =
                files::write(Path::new("/etc/resolv.conf"), &files::resolv_conf(&servers, &search))
            {
                errors.push(format!("cannot write /etc/resolv.conf: {e}"));
            }
        }
        errors
    }
}

/// Returns a random transaction ID, so that clients do not accept each other's replies.
fn transaction_id() -> u32 {
    u32::from_ne_bytes(stead_os::random().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::thread::{UnshareFlags, unshare_unsafe};
    use stead_testkit::{host, stead_test};

    #[stead_test(host, programs("ip"))]
    #[allow(unsafe_code)]
    fn two_interfaces_each_get_a_client() {
        let in_own_namespace = || {
            // SAFETY: The file descriptor table stays shared. Only this thread's network namespace changes.
            unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.unwrap();
            host::run("ip", &["link", "add", "first", "type", "veth", "peer", "name", "second"]);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let netlink = Netlink::open().unwrap();
                let _first = Client::open("first", &netlink).await.unwrap();
                let second = Client::open("second", &netlink).await.unwrap();
                assert_eq!(second.socket.local_addr().unwrap().port(), CLIENT_PORT);
                assert_eq!(second.socket.device().unwrap().unwrap(), b"second");
            });
        };
        std::thread::spawn(in_own_namespace).join().unwrap();
    }
}
