//! Checks that a port of this host is free, before something is started or deleted in order to use it.

use std::{
    io,
    net::{SocketAddr, TcpListener, UdpSocket},
    time::Duration,
};
use stead_os::poll::Poller;

/// How long a machine that has just stopped may take to release its ports.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Binds the address and releases it again. Waits briefly if it is in use.
pub async fn probe(address: SocketAddr, is_udp: bool) -> io::Result<()> {
    let bind = || async {
        match is_udp {
            true => UdpSocket::bind(address).map(drop),
            false => TcpListener::bind(address).map(drop),
        }
    };
    Poller::new(PORT_RELEASE_TIMEOUT, POLL_INTERVAL)
        .retry(bind, |e| e.kind() == io::ErrorKind::AddrInUse)
        .await
}
