//! Opens connections to agents, either from inside a cluster's network namespace or from the host to bare-metal nodes.
//!
//! Both dialers check the route with [`stead_os::route`] before every connection.

use crate::blocking::blocking;
use std::{
    future::Future,
    io,
    net::{SocketAddr, TcpStream},
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use stead_agent::Dial;
use stead_network::{netns, netns::AddressFamily};
use stead_os::{
    route,
    route::{RouteError, Routes},
};
use tokio::{
    net::TcpSocket,
    time::{Instant, timeout},
};

/// Timeout for connecting to a node on this host. The link is virtual, so waiting longer does not help.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout of the first connection attempt; it doubles on each retry. A running node responds within microseconds.
const INITIAL_TIMEOUT: Duration = Duration::from_millis(20);
/// Maximum number of sockets created in one batch. Creating a socket requires a thread that enters the namespace, which
/// costs more than the connection itself.
const MAX_BATCH: usize = 64;

/// Dials from inside a network namespace.
#[derive(Debug)]
pub struct NetnsDialer {
    netns: String,
    spare: Mutex<SocketPool>,
}

/// A pool of unused sockets for one address family.
#[derive(Debug)]
struct SocketPool {
    family: AddressFamily,
    /// Each socket is paired with the routing table of the namespace it was created in.
    sockets: Vec<(TcpStream, Arc<Routes>)>,
    /// Size of the next batch. It doubles each time, because a caller may connect to one node or to a thousand.
    next: usize,
}

impl SocketPool {
    /// Closes the unused sockets. The next batch is small again, because it may be discarded too.
    fn discard(&mut self) {
        self.sockets.clear();
        self.next = 1;
    }
}

impl NetnsDialer {
    /// Creates a dialer for the named network namespace (see `ip netns`).
    pub fn new(netns: impl Into<String>) -> Self {
        let spare = SocketPool { family: AddressFamily::INET, sockets: Vec::new(), next: 1 };
        Self { netns: netns.into(), spare: Mutex::new(spare) }
    }

    /// Returns a socket in the namespace, the namespace's routing table, and whether the socket was just created.
    async fn socket(&self, address: SocketAddr) -> io::Result<(TcpSocket, Arc<Routes>, bool)> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let count = {
            let mut spare = self.spare();
            if spare.family == family
                && let Some((socket, routes)) = spare.sockets.pop()
            {
                return Ok((TcpSocket::from_std_stream(socket), routes, false));
            }
            let count = spare.next;
            spare.next = (count * 2).min(MAX_BATCH);
            count
        };
        let netns = self.netns.clone();
        let created = blocking("enter a network namespace", move || netns::sockets(&netns, family, count));
        let (mut sockets, routes) = created.await.map_err(io::Error::other)??;
        let routes = Arc::new(routes);
        let socket = sockets.pop().ok_or(io::ErrorKind::NotFound)?;
        let mut spare = self.spare();
        if spare.family != family {
            spare.sockets.clear();
            spare.family = family;
        }
        spare.sockets.extend(sockets.into_iter().map(|socket| (socket, Arc::clone(&routes))));
        Ok((TcpSocket::from_std_stream(socket), routes, true))
    }

    fn spare(&self) -> std::sync::MutexGuard<'_, SocketPool> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects as any program would, with TCP's own retransmissions and without a timeout.
    pub async fn connect_once(&self, address: SocketAddr) -> io::Result<tokio::net::TcpStream> {
        let (socket, routes, _) = self.socket(address).await?;
        routes.check(address.ip(), &[])?;
        socket.connect(address).await
    }

    /// Connects to `address`. A SYN that is sent before the machine's link is up is lost, and TCP would wait one second
    /// to retransmit it, so this function retries sooner.
    async fn connect(&self, address: SocketAddr) -> io::Result<tokio::net::TcpStream> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut attempt_timeout = INITIAL_TIMEOUT;
        loop {
            let (socket, routes, is_new) = self.socket(address).await?;
            let connect = async {
                routes.check(address.ip(), &[])?;
                socket.connect(address).await
            };
            let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            match timeout(attempt_timeout.min(left), connect).await {
                Ok(Ok(stream)) => return Ok(stream),
                // The namespace may have been recreated since the pooled sockets were opened.
                Ok(Err(_)) if !is_new => self.spare().discard(),
                Ok(Err(e)) => return Err(e),
                Err(_) if attempt_timeout < left => {
                    self.spare().discard();
                    attempt_timeout *= 2;
                }
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
    }
}

impl Dial for NetnsDialer {
    fn dial(
        &self,
        address: SocketAddr,
    ) -> Pin<Box<dyn Future<Output = io::Result<tokio::net::TcpStream>> + Send + '_>> {
        Box::pin(async move {
            let stream = self.connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(stream)
        })
    }
}

/// Dials bare-metal nodes from the host's network namespace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostDialer;

impl HostDialer {
    /// Checks that the address is on-link, or in a routed network that the user has allowed.
    pub(crate) fn check(address: SocketAddr) -> Result<(), RouteError> {
        route::check(address.ip(), &route::routed_networks()?)
    }
}

impl Dial for HostDialer {
    fn dial(
        &self,
        address: SocketAddr,
    ) -> Pin<Box<dyn Future<Output = io::Result<tokio::net::TcpStream>> + Send + '_>> {
        Box::pin(async move {
            Self::check(address).map_err(RouteError::into_io_error_with_hint)?;
            tokio::net::TcpStream::connect(address).await
        })
    }
}
