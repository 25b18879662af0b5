//! Port forwarding for published ports: listens in the host's network namespace and connects inside the cluster's.
//!
//! A port can have several targets, with failover between them. The network's spec decides which ports are published.

use super::{
    api_health::{self, ApiHealth},
    forward_udp, local_user,
};
use crate::{cluster::PublishTarget, netns};
use rustix::{
    net::sockopt,
    process::{Resource, getrlimit},
};
use std::{
    io,
    net::{SocketAddr, TcpStream as StdStream},
    os::fd::{AsFd, OwnedFd},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};
use stead_agent::{Identity, tls};
use stead_http::{
    proxy::{OnFailure, forward, forward_stream, set_keepalive},
    server::accept_loop,
};
use stead_spec::Publish;
use stead_supervisor::files;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::JoinHandle,
};

/// The total time allowed for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time allowed per target when there are several. A running node's kernel responds within milliseconds.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a target gets to answer a TLS handshake before the next one is also tried.
const HANDSHAKE_DELAY: Duration = Duration::from_secs(2);
/// The content type and major version of a TLS handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: [u8; 2] = [22, 3];
/// The idle time after which TCP keepalive probes start, for ports with several targets.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
/// The number of unanswered keepalive probes, one second apart, after which a connection is closed.
const KEEPALIVE_PROBES: u32 = 3;
/// The connection limit across all published ports. Each connection uses two of the supervisor's descriptors.
const MAX_CONNECTIONS: u64 = 10_000;
/// The descriptors that connections must leave to the supervisor.
const OWN_DESCRIPTORS: u64 = 512;

/// The answer to another user's client. The only target with an identity is the cluster's registry.
const FORBIDDEN: &str = "HTTP/1.1 403 Forbidden\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n\
    {\"errors\":[{\"code\":\"DENIED\",\"message\":\"only the user who runs this Stead cluster can use its registry\"}]}";

struct Accepted {
    client: StdStream,
    targets: Arc<Targets>,
    _permit: OwnedSemaphorePermit,
}

/// A thread inside the cluster's network namespace that makes the outgoing connections.
#[derive(Debug, Clone)]
pub struct Connector {
    accepted: mpsc::UnboundedSender<Accepted>,
    permits: Arc<Semaphore>,
    netns: Arc<OwnedFd>,
}

impl std::fmt::Debug for Accepted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "connection to one of {:?}", self.targets.addresses)
    }
}

/// The targets of a published port. Each connection goes to one of them.
#[derive(Debug)]
struct Targets {
    addresses: Vec<SocketAddr>,
    /// The index of the target to try first, which is the target that responded most recently.
    preferred: AtomicUsize,
    /// The file with the client certificate, for targets that require mutual TLS. Only the users who can read it may
    /// connect.
    identity: Option<PathBuf>,
    health: Option<ApiHealth>,
}

/// A connection to a node.
enum Upstream {
    Plain(TcpStream),
    Tls(Box<dyn Duplex>),
}

trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

impl Targets {
    fn new(published: &PublishTarget) -> Arc<Self> {
        let targets: Vec<SocketAddr> =
            [published.target].into_iter().chain(published.others.iter().copied()).collect();
        Arc::new(Self {
            health: published.probe.clone().map(|probe| ApiHealth::new(probe, &targets)),
            addresses: targets,
            preferred: AtomicUsize::new(0),
            identity: published.identity.clone(),
        })
    }

    /// If the target at index `at` is offline, prefers one that is not, and returns true.
    async fn leave(&self, at: usize) -> bool {
        let Some(health) = &self.health else { return false };
        health
            .replacement(at)
            .await
            .inspect(|other| self.preferred.store(*other, Ordering::Relaxed))
            .is_some()
    }

    /// Resolves once connections to `target` should be closed, so that their clients reconnect to another.
    async fn abandoned(&self, target: Option<SocketAddr>) {
        let at = self.addresses.iter().position(|address| Some(*address) == target);
        let Some(at) = at.filter(|_| self.health.is_some()) else { return std::future::pending().await };
        let mut failures = 0;
        while failures < api_health::FAILURES_TO_CLOSE {
            tokio::time::sleep(api_health::INTERVAL).await;
            failures = if self.leave(at).await { failures + 1 } else { 0 };
        }
    }

    /// Connects to a target, with mutual TLS if an identity is configured. Stores its address in `chosen`.
    async fn open(&self, client: &mut TcpStream, chosen: &mut Option<SocketAddr>) -> io::Result<Upstream> {
        self.leave(self.preferred.load(Ordering::Relaxed)).await;
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, self.connect());
        let mut node = connecting.await.map_err(|_| io::ErrorKind::TimedOut)??;
        if self.identity.is_none()
            && self.addresses.len() > 1
            && let Some(hello) = read_client_hello(client, &node).await?
        {
            node = self.first_to_answer(node, &hello).await?;
        }
        // Disable Nagle's algorithm so that small requests are not delayed.
        let _ = node.set_nodelay(true);
        *chosen = node.peer_addr().ok();
        let Some(file) = &self.identity else { return Ok(Upstream::Plain(node)) };
        // Read the certificate for each connection, because it gets renewed.
        let identity: Identity = files::read_json(file).ok_or(io::ErrorKind::NotFound)?;
        let handshake = tokio::time::timeout(CONNECT_TIMEOUT, tls::connect(&identity, node));
        Ok(Upstream::Tls(Box::new(handshake.await.map_err(|_| io::ErrorKind::TimedOut)??)))
    }

    /// Sends a ClientHello to `first`, and to the other targets while it stays silent. The kernel still accepts
    /// connections for a server that hangs. Unlike a request, a ClientHello has no effects, so it is safe to repeat.
    async fn first_to_answer(&self, mut first: TcpStream, hello: &[u8]) -> io::Result<TcpStream> {
        first.write_all(hello).await?;
        let tried = first.peer_addr()?;
        let another = async {
            tokio::time::sleep(HANDSHAKE_DELAY).await;
            for (at, address) in self.addresses.iter().enumerate().filter(|(_, address)| **address != tried) {
                let answered = async {
                    let mut node = connect_to_node(*address).await.ok()?;
                    enable_keepalive(&node).ok()?;
                    node.write_all(hello).await.ok()?;
                    (node.peek(&mut [0]).await.ok()? > 0).then_some(node)
                };
                if let Ok(Some(node)) = tokio::time::timeout(HANDSHAKE_DELAY, answered).await {
                    self.preferred.store(at, Ordering::Relaxed);
                    return Some(node);
                }
            }
            None
        };
        let another = tokio::select! {
            _ = async { first.peek(&mut [0]).await } => None,
            another = another => another,
        };
        Ok(another.unwrap_or(first))
    }

    /// Connects to the first target that responds. If a target fails, later connections try it last.
    async fn connect(&self) -> io::Result<TcpStream> {
        let count = self.addresses.len();
        if count == 1 {
            return connect_to_node(self.addresses[0]).await;
        }
        let first = self.preferred.load(Ordering::Relaxed);
        let mut failure = io::ErrorKind::NotFound.into();
        for at in (first..first + count).map(|at| at % count) {
            let connecting =
                tokio::time::timeout(FAILOVER_TIMEOUT, connect_to_node(self.addresses[at])).await;
            match connecting.map_err(|_| io::ErrorKind::TimedOut.into()).flatten() {
                Ok(node) => {
                    self.preferred.store(at, Ordering::Relaxed);
                    enable_keepalive(&node)?;
                    return Ok(node);
                }
                Err(e) => {
                    self.preferred.store((at + 1) % count, Ordering::Relaxed);
                    failure = e;
                }
            }
        }
        Err(failure)
    }
}

/// Waits until either side sends data. If the client starts a TLS handshake, consumes and returns its first record.
async fn read_client_hello(client: &mut TcpStream, node: &TcpStream) -> io::Result<Option<Vec<u8>>> {
    let mut record = vec![0; 5 + (1 << 14)];
    let available = tokio::select! {
        _ = async { node.peek(&mut [0]).await } => 0,
        peeked = client.peek(&mut record) => peeked?,
    };
    let length = 5 + usize::from(u16::from_be_bytes([record[3], record[4]]));
    // Never wait for the rest of a record, because another protocol may start with the same bytes.
    if !record.starts_with(&TLS_HANDSHAKE) || available < length {
        return Ok(None);
    }
    record.truncate(length);
    client.read_exact(&mut record).await?;
    Ok(Some(record))
}

/// Connects within the cluster's networks, never through the default route that NAT adds.
async fn connect_to_node(target: SocketAddr) -> io::Result<TcpStream> {
    stead_os::route::check(target.ip(), &[])?;
    TcpStream::connect(target).await
}

/// Enables TCP keepalive. A machine that is killed does not close its connections, so keepalive is needed for clients
/// to fail over to another target quickly.
fn enable_keepalive(node: &TcpStream) -> io::Result<()> {
    set_keepalive(node, KEEPALIVE_IDLE, Duration::from_secs(1), KEEPALIVE_PROBES)?;
    let longest = KEEPALIVE_IDLE + Duration::from_secs(1) * KEEPALIVE_PROBES;
    sockopt::set_tcp_user_timeout(node, longest.as_millis() as u32)?;
    Ok(())
}

impl Connector {
    /// Starts the thread, which exits when the last clone of this value is dropped.
    pub fn open(netns: OwnedFd) -> io::Result<Self> {
        let (accepted, mut arriving) = mpsc::unbounded_channel::<Accepted>();
        let (ready, is_ready) = std::sync::mpsc::channel();
        let netns = Arc::new(netns);
        let own = Arc::clone(&netns);
        thread::Builder::new().name("port-forward".to_owned()).spawn(move || {
            let runtime = netns::enter(own.as_fd())
                .and_then(|()| tokio::runtime::Builder::new_current_thread().enable_all().build());
            match runtime {
                Err(e) => drop(ready.send(Err(e))),
                Ok(runtime) => {
                    let _ = ready.send(Ok(()));
                    runtime.block_on(async {
                        while let Some(one) = arriving.recv().await {
                            tokio::spawn(proxy(one));
                        }
                    });
                }
            }
        })?;
        is_ready.recv().map_err(|_| io::Error::other("the port forwarding thread exited unexpectedly"))??;
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let limit = MAX_CONNECTIONS.min(descriptors.saturating_sub(OWN_DESCRIPTORS) / 2);
        Ok(Self { accepted, permits: Arc::new(Semaphore::new(limit as usize)), netns })
    }
}

/// Connects to a target and copies data in both directions. Each direction is closed independently.
async fn proxy(accepted: Accepted) {
    let Accepted { client, targets, _permit } = accepted;
    if let Ok(mut client) = client.set_nonblocking(true).and_then(|()| TcpStream::from_std(client)) {
        let mut chosen = None;
        let node = targets.open(&mut client, &mut chosen).await;
        let copy = async {
            match node {
                Ok(Upstream::Plain(node)) => forward(client, Ok(node), OnFailure::Reset).await,
                Ok(Upstream::Tls(node)) => forward_stream(client, Ok(node), OnFailure::Reset).await,
                Err(error) => forward(client, Err(error), OnFailure::Reset).await,
            }
        };
        tokio::select! {
            () = copy => {}
            () = targets.abandoned(chosen) => {}
        }
    }
}

/// The listener for one published port.
#[derive(Debug)]
pub struct Forwarder {
    /// The bound address, with port 0 resolved to the actual port.
    pub listening: SocketAddr,
    publish: Publish,
    targets: watch::Sender<Arc<Targets>>,
    task: JoinHandle<()>,
}

impl Forwarder {
    /// Starts listening. If the requested port is 0, reuses the previously allocated address `before` if it is still
    /// free.
    pub async fn listen(
        connector: &Connector,
        published: &PublishTarget,
        before: Option<SocketAddr>,
    ) -> io::Result<Self> {
        let requested = published.publish.listen;
        let (targets, receiver) = watch::channel(Targets::new(published));
        let start = async |address: SocketAddr| -> io::Result<_> {
            let targets = receiver.clone();
            if published.publish.udp {
                let socket = forward_udp::listen(address).await?;
                let (listening, target) = (socket.local_addr()?, move || targets.borrow().addresses[0]);
                return Ok((
                    listening,
                    tokio::spawn(forward_udp::serve(socket, Arc::clone(&connector.netns), target)),
                ));
            }
            let listener = TcpListener::bind(address).await?;
            Ok((listener.local_addr()?, tokio::spawn(accept(listener, targets, connector.clone()))))
        };
        let again = before.filter(|before| requested.port() == 0 && before.ip() == requested.ip());
        let (listening, task) = match start(again.unwrap_or(requested)).await {
            Err(_) if again.is_some() => start(requested).await?,
            started => started?,
        };
        Ok(Self { listening, publish: published.publish.clone(), targets, task })
    }

    /// Returns whether this forwarder was created for the same `publish` entry.
    pub(crate) fn is_for(&self, published: &PublishTarget) -> bool {
        self.publish == published.publish
    }

    /// Returns whether this forwarder has the address and the protocol that an entry needs.
    pub(crate) fn listens_for(&self, publish: &Publish) -> bool {
        self.listening == publish.listen && self.publish.udp == publish.udp
    }

    /// Sends new connections to the targets of `published`.
    pub(crate) fn retarget(&mut self, published: &PublishTarget) {
        self.publish = published.publish.clone();
        self.targets.send_replace(Targets::new(published));
    }

    /// Stops listening and waits until the address is free. Established connections stay open.
    pub async fn close(mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns whether root or this process's user has opened the connection, on this host.
async fn is_own_user(client: &TcpStream) -> bool {
    let (Ok(from), Ok(to)) = (client.peer_addr(), client.local_addr()) else { return false };
    let owner = tokio::task::spawn_blocking(move || local_user::owner(from, to)).await;
    owner.ok().flatten().is_some_and(|uid| uid == 0 || uid == rustix::process::geteuid().as_raw())
}

async fn refuse(mut client: TcpStream) -> io::Result<()> {
    // A client discards an answer that precedes its request, and a close with unread data resets the connection.
    client.readable().await?;
    client.write_all(FORBIDDEN.as_bytes()).await?;
    client.shutdown().await?;
    tokio::io::copy(&mut client, &mut tokio::io::sink()).await.map(drop)
}

/// Accepts clients and hands them over to the connector's thread, so that their connections stay open when this
/// listener closes.
async fn accept(listener: TcpListener, targets: watch::Receiver<Arc<Targets>>, connector: Connector) {
    let hand_over = |client: TcpStream, _| {
        let (targets, connector) = (targets.clone(), connector.clone());
        async move {
            let targets = Arc::clone(&targets.borrow());
            if targets.identity.is_some() && !is_own_user(&client).await {
                return drop(tokio::spawn(tokio::time::timeout(FAILOVER_TIMEOUT, refuse(client))));
            }
            let Ok(permit) = connector.permits.try_acquire_owned() else {
                return drop(client.set_zero_linger());
            };
            let Ok(client) = client.into_std() else { return };
            let _ = connector.accepted.send(Accepted { client, targets, _permit: permit });
        }
    };
    accept_loop(&listener, 1, hand_over).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a client's connection, which is forwarded to one of the two listeners.
    async fn forwarded() -> (TcpStream, [TcpListener; 2]) {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (front, nodes) = (bind().await, [bind().await, bind().await]);
        let addresses = nodes.iter().map(|node| node.local_addr().unwrap()).collect();
        let targets =
            Arc::new(Targets { addresses, preferred: AtomicUsize::new(0), identity: None, health: None });
        let near = TcpStream::connect(front.local_addr().unwrap()).await.unwrap();
        let client = front.accept().await.unwrap().0.into_std().unwrap();
        let _permit = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
        tokio::spawn(proxy(Accepted { client, targets, _permit }));
        (near, nodes)
    }

    #[tokio::test]
    async fn only_a_tls_handshake_leaves_a_silent_target() {
        for (sent, answering) in
            [(&b"\x16\x03\x01\x00\x02hi"[..], 1), (b"POST /", 0), (b"\x16\x03", 0), (b"", 0)]
        {
            let (mut client, nodes) = forwarded().await;
            client.write_all(sent).await.unwrap();
            let (mut node, mut received) = (nodes[answering].accept().await.unwrap().0, vec![0; sent.len()]);
            node.read_exact(&mut received).await.unwrap();
            node.write_u8(7).await.unwrap();
            assert_eq!((&received[..], client.read_u8().await.unwrap()), (sent, 7));
        }
    }

    #[tokio::test]
    async fn connections_fail_over_to_a_listening_target() {
        // Returns an address on which nothing is listening.
        let closed = async || TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        let targets = vec![closed().await, open, closed().await];
        let aim =
            Targets { addresses: targets, preferred: AtomicUsize::new(0), identity: None, health: None };
        for _ in 0..2 {
            assert_eq!(aim.connect().await.unwrap().peer_addr().unwrap(), open);
            assert_eq!(aim.preferred.load(Ordering::Relaxed), 1);
        }
        drop(listener);
        assert_eq!(aim.connect().await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
