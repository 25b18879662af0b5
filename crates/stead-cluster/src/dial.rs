//! Connections to agents: inside a cluster's own network namespace, or from the host's to bare-metal nodes.
//!
//! Both diallers apply [`stead_os::route`] before every connection.

use crate::blocking::blocking;
use std::{
    future::Future,
    io,
    net::{SocketAddr, TcpStream},
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use stead_agent::{Client, ClientError, Dial, Identity};
use stead_machine::netns::{self, AddressFamily};
use stead_model::NodeName;
use stead_os::route::{self, RouteError, Routes};
use tokio::{
    net::TcpSocket,
    time::{Instant, timeout},
};

/// Time limit for connecting to a node on this host: no cable is involved, so a slower connection never succeeds.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout of the first attempt to connect; it doubles with each attempt. A node that is up answers within microseconds.
const FIRST_TRY: Duration = Duration::from_millis(20);
/// Most sockets made at once. Whoever makes one enters the namespace with a thread of its own, which costs more than all of
/// the rest.
const MOST_AT_ONCE: usize = 64;

/// Dials from inside a network namespace.
#[derive(Debug)]
pub struct NetnsDialer {
    netns: String,
    spare: Mutex<Spare>,
}

/// Sockets for the next connections of one family.
#[derive(Debug)]
struct Spare {
    family: AddressFamily,
    /// Each with the routing table of the namespace that it was created in.
    sockets: Vec<(TcpStream, Arc<Routes>)>,
    /// How many are made the next time: more each time, as one client connects to one node and another to a thousand.
    next: usize,
}

impl NetnsDialer {
    /// A dialler inside the network namespace with this name, as in `ip netns`.
    pub fn new(netns: impl Into<String>) -> Self {
        let spare = Spare { family: AddressFamily::INET, sockets: Vec::new(), next: 1 };
        Self { netns: netns.into(), spare: Mutex::new(spare) }
    }

    /// A socket in the namespace, its routing table, and whether it was made just now.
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
            spare.next = (count * 2).min(MOST_AT_ONCE);
            count
        };
        let netns = self.netns.clone();
        let made = blocking("enter a network namespace", move || netns::sockets(&netns, family, count));
        let (mut sockets, routes) = made.await.map_err(io::Error::other)??;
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

    fn spare(&self) -> std::sync::MutexGuard<'_, Spare> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tries again sooner than TCP would (after a second): what is sent to a machine whose link is not up yet is lost.
    async fn connect(&self, address: SocketAddr) -> io::Result<tokio::net::TcpStream> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut patience = FIRST_TRY;
        loop {
            let (socket, routes, is_new) = self.socket(address).await?;
            let connect = async {
                routes.check(address.ip(), &[])?;
                socket.connect(address).await
            };
            let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            match timeout(patience.min(left), connect).await {
                Ok(Ok(stream)) => return Ok(stream),
                // The namespace may have been made anew since these sockets were.
                Ok(Err(_)) if !is_new => self.spare().sockets.clear(),
                Ok(Err(e)) => return Err(e),
                Err(_) if patience < left => {
                    self.spare().sockets.clear();
                    patience *= 2;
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
    /// Checks that the address is on-link, or that the user named a route to it.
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
            Self::check(address).map_err(RouteError::with_remedy)?;
            tokio::net::TcpStream::connect(address).await
        })
    }
}

/// A client of one node's agent.
///
/// # Errors
/// The certificates are unusable.
pub fn agent(
    identity: &Identity,
    netns: &str,
    node: &NodeName,
    address: SocketAddr,
) -> Result<Client, ClientError> {
    Client::new(identity, node, address, Arc::new(NetnsDialer::new(netns)))
}
