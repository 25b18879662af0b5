//! Wakes a supervisor when another program changes the host's firewall, links or forwarding settings.

use rustix::{
    io::Errno,
    net::{
        AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType, bind, netlink,
        netlink::SocketAddrNetlink, recv, socket_with,
    },
};
use std::{io, os::fd::OwnedFd, time::Duration};
use tokio::{
    io::unix::AsyncFd,
    time::{Instant, sleep_until},
};

/// `RTNLGRP_LINK`, `RTNLGRP_IPV4_NETCONF` and `RTNLGRP_IPV6_NETCONF` in linux/rtnetlink.h.
const ROUTE_GROUPS: [u32; 3] = [1, 24, 25];
/// `NFNLGRP_NFTABLES` in linux/netfilter/nfnetlink.h.
const NETFILTER_GROUPS: [u32; 1] = [7];
/// Limits the work on a host whose rules change all the time, such as a Kubernetes node.
const MIN_INTERVAL: Duration = Duration::from_millis(500);

/// Subscriptions to the kernel's notifications, whose contents are ignored.
pub(crate) struct HostChanges {
    sockets: [AsyncFd<OwnedFd>; 2],
    not_before: Instant,
}

impl HostChanges {
    pub(crate) fn subscribe() -> io::Result<Self> {
        let open = |protocol: Option<Protocol>, groups: &[u32]| {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
            bind(&socket, &SocketAddrNetlink::new(0, groups.iter().map(|group| 1 << (group - 1)).sum()))?;
            // SAFETY: an `OwnedFd` keeps the same open descriptor until it is dropped, and the `AsyncFd` owns it.
            #[allow(unsafe_code)]
            io::Result::Ok(unsafe { AsyncFd::register(socket) }?)
        };
        let sockets = [open(None, &ROUTE_GROUPS)?, open(Some(netlink::NETFILTER), &NETFILTER_GROUPS)?];
        Ok(Self { sockets, not_before: Instant::now() })
    }

    /// Waits until anything has changed since the last call. No change is lost if the future is dropped.
    pub(crate) async fn next(&mut self) {
        sleep_until(self.not_before).await;
        let [route, netfilter] = &self.sockets;
        let ready = tokio::select! {
            ready = route.readable() => ready,
            ready = netfilter.readable() => ready,
        };
        if let Ok(mut ready) = ready {
            // ENOBUFS reports that notifications were dropped.
            while matches!(
                recv(ready.get_inner(), &mut [0; 1], RecvFlags::empty()),
                Ok(_) | Err(Errno::NOBUFS)
            ) {}
            ready.clear_ready();
        }
        self.not_before = Instant::now() + MIN_INTERVAL;
    }
}
