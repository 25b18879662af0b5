//! The LAN between pods: connects their switches with a full mesh of TLS tunnels.
//!
//! ```text
//! machine ── switch ══ tunnel ─── TLS over TCP ─── tunnel ══ switch ── machine
//!            └───── pod ─────┘                    └───── pod ─────┘
//! ```
//!
//! Each pair of pods has one tunnel, dialled by the pod whose name sorts first. Pods are identified by their
//! certificates, not their addresses. Each peer address has a task that keeps dialling it ([`Lan::dial_loop`]), and
//! each incoming connection has a task that serves it ([`Lan::serve_incoming`]). All tasks share a [`PeerTable`].
//!
//! Frame forwarding is left to the switch, and peer discovery to the caller.

mod certificates;
mod event;
mod handshake;
mod peer_table;
#[cfg(test)]
mod tests;
mod tunnel;

/// The parser of the handshake between pods, exported for fuzzing.
pub mod parsers {
    pub use super::{handshake::Hello, peer_table::Verdict};
}

pub use event::{ConnectError, DisconnectReason, Event, LanError};

use certificates::{Certificates, Stream};
use handshake::Hello;
use peer_table::{Peer, PeerTable, SessionId, Verdict};
use rustix::net::sockopt::set_tcp_user_timeout;
use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use stead_agent::Identity;
use stead_core::NodeName;
use stead_http::limiter::{HandshakeLimiter, Permit};
use stead_os::chain;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tunnel::Keepalive;

/// Initial delay before redialling. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(4);
/// An address is redialled at this interval even if there is already a tunnel to its pod, because another pod may have
/// taken over the address.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Timeout for connecting, and for each step of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit on unauthenticated connections. All peers may connect at the same time when a pod starts.
const MAX_PENDING_HANDSHAKES: usize = 512;

/// The LAN configuration of one pod.
#[derive(Debug, Clone)]
pub struct Options {
    pub name: NodeName,
    /// The path of the local switch's socket.
    pub switch: PathBuf,
    /// The address to accept peer connections on.
    pub listen: SocketAddr,
    /// The server certificate, from [`stead_agent::pki::ClusterCa::issue_node`].
    pub server: Identity,
    /// The client certificate. It must be issued to `name`.
    pub client: Identity,
}

/// Accepts connections and maintains a tunnel to each peer until the future is dropped.
///
/// `peers` may include this pod's own address. A peer's tunnel is closed when the peer's addresses are removed from
/// `peers`, so callers should keep the previous addresses during a DNS outage. `on_event` must not block.
///
/// # Errors
/// Fails if a certificate is invalid or the listen address is in use.
pub async fn run(
    options: Options,
    peers: watch::Receiver<BTreeSet<SocketAddr>>,
    on_event: impl Fn(Event) + Send + Sync + 'static,
) -> Result<(), LanError> {
    let address = options.listen;
    let listener = TcpListener::bind(address).await.map_err(|source| LanError::Listen { address, source })?;
    Arc::new(Lan::new(options, peers, on_event)?).run(listener).await;
    Ok(())
}

/// State shared by the dialling and accepting tasks.
struct Lan {
    session: SessionId,
    switch: PathBuf,
    certificates: Certificates,
    keepalive: Keepalive,
    peers: watch::Receiver<BTreeSet<SocketAddr>>,
    table: Mutex<PeerTable>,
    on_event: Box<dyn Fn(Event) + Send + Sync>,
}

/// The outcome of dialling an address.
enum DialOutcome {
    /// The address belongs to this pod.
    Itself,
    /// No tunnel was opened, because one to this peer already exists or because the peer is the side that should dial.
    Busy(NodeName),
    /// A tunnel was established and has since closed.
    Tunnel,
}

/// Reserves the one tunnel that may exist to a peer. The reservation lasts from the handshake until this value is
/// dropped.
struct Claim<'l> {
    lan: &'l Lan,
    peer: Peer,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.lan.table().release(&self.peer.name);
    }
}

impl Lan {
    fn new(
        options: Options,
        peers: watch::Receiver<BTreeSet<SocketAddr>>,
        on_event: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<Self, LanError> {
        let certificates = Certificates::new(&options.name, &options.server, &options.client)?;
        let session = handshake::random_session_id()?;
        let table = Mutex::new(PeerTable::new(options.name, session));
        let (switch, keepalive) = (options.switch, tunnel::KEEPALIVE);
        Ok(Self { session, switch, certificates, keepalive, peers, table, on_event: Box::new(on_event) })
    }

    async fn run(self: Arc<Self>, listener: TcpListener) {
        let mut handshakes = HandshakeLimiter::new(MAX_PENDING_HANDSHAKES);
        let mut peers = self.peers.clone();
        let mut tasks = JoinSet::new();
        let mut dialled = BTreeMap::new();
        loop {
            dialled.retain(|_, task: &mut tokio::task::AbortHandle| !task.is_finished());
            for address in peers.borrow_and_update().iter().copied() {
                dialled.entry(address).or_insert_with(|| tasks.spawn(self.clone().dial_loop(address)));
            }
            tokio::select! {
                Ok(()) = peers.changed() => {}
                Some(_) = tasks.join_next() => {}
                (tcp, from) = self.accept(&listener) => {
                    tasks.spawn(self.clone().serve_incoming(tcp, from, handshakes.admit(from.ip())));
                }
            }
        }
    }

    async fn accept(&self, listener: &TcpListener) -> (TcpStream, SocketAddr) {
        loop {
            match listener.accept().await {
                Ok(accepted) => return accepted,
                Err(e) => {
                    (self.on_event)(Event::AcceptFailed(e));
                    sleep(MAX_BACKOFF).await;
                }
            }
        }
    }

    /// Dials `address` repeatedly for as long as it is in the peer set.
    async fn dial_loop(self: Arc<Self>, address: SocketAddr) {
        let mut backoff = INITIAL_BACKOFF;
        while self.peers.borrow().contains(&address) {
            let started = Instant::now();
            match self.dial(address).await {
                Ok(DialOutcome::Itself) => return self.address_removed(address).await,
                Ok(DialOutcome::Busy(name)) if self.table().has_tunnel(&name) => backoff = RECHECK_INTERVAL,
                // Reset the backoff only if the tunnel stayed open for a while. Otherwise a tunnel that closes
                // immediately would be redialled in a tight loop.
                Ok(DialOutcome::Tunnel) if started.elapsed() > MAX_BACKOFF => backoff = INITIAL_BACKOFF,
                Ok(DialOutcome::Busy(_) | DialOutcome::Tunnel) => {}
                Err(reason) => self.report_failure(address, address, reason),
            }
            tokio::select! {
                () = sleep(backoff) => backoff = (2 * backoff).min(MAX_BACKOFF),
                () = self.address_removed(address) => {}
            }
        }
    }

    async fn dial(&self, address: SocketAddr) -> Result<DialOutcome, ConnectError> {
        let (peer, mut stream) = self.connect(address).await?;
        let name = peer.name.clone();
        self.table().record_address(address, &name, &self.peers.borrow());
        let (verdict, claim) = self.claim(&peer, true);
        let greeting = Hello { session: self.session, verdict };
        with_timeout(greeting.write(&mut stream)).await.map_err(ConnectError::Handshake)?;
        let Some(claim) = claim else {
            return match verdict {
                Verdict::SelfConnection => Ok(DialOutcome::Itself),
                Verdict::DuplicateName | Verdict::NameInUse => Err(self.conflict(name)),
                Verdict::Accepted
                | Verdict::AlreadyConnected
                | Verdict::WrongDirection
                | Verdict::Unlisted => Ok(DialOutcome::Busy(name)),
            };
        };
        match with_timeout(handshake::read_verdict(&mut stream)).await.map_err(ConnectError::Handshake)? {
            Verdict::Accepted => self.forward(claim, stream).await.map(|()| DialOutcome::Tunnel),
            Verdict::Unlisted => Err(ConnectError::Unlisted(name)),
            Verdict::DuplicateName | Verdict::NameInUse => Err(ConnectError::Denied(name)),
            // The peer has not noticed yet that the previous tunnel closed.
            Verdict::SelfConnection | Verdict::AlreadyConnected | Verdict::WrongDirection => {
                Ok(DialOutcome::Busy(name))
            }
        }
    }

    /// Connects to `address` and identifies the pod there.
    async fn connect(&self, address: SocketAddr) -> Result<(Peer, Stream), ConnectError> {
        let tcp = with_timeout(TcpStream::connect(address)).await.map_err(ConnectError::Unreachable)?;
        let handshake = async {
            let mut stream = self.certificates.dial(configure_socket(tcp)?).await?;
            Ok((handshake::read_session_id(&mut stream).await?, stream))
        };
        let (session, stream) = with_timeout(handshake).await.map_err(ConnectError::Handshake)?;
        let name = certificates::peer_name(&stream).ok_or(ConnectError::MissingName)?;
        Ok((Peer { name, session, address }, stream))
    }

    /// Serves an incoming connection, which is not yet authenticated.
    async fn serve_incoming(self: Arc<Self>, tcp: TcpStream, from: SocketAddr, permit: Permit) {
        let greeted = with_timeout(async { Ok(self.handshake(tcp, from).await) });
        let Some(greeted) = permit.run(greeted).await else { return };
        let admitted = greeted.unwrap_or_else(|e| Err(ConnectError::Handshake(e)));
        let ended = match admitted {
            Ok(Some((claim, stream))) => self.forward(claim, stream).await,
            Ok(None) => Ok(()),
            Err(reason) => Err(reason),
        };
        if let Err(reason) = ended {
            // Ignore the source port, which differs for each attempt.
            self.report_failure(from, SocketAddr::new(from.ip(), 0), reason);
        }
    }

    /// Performs the listener's side of the handshake. Returns `None` if the connection should be closed without an
    /// error.
    async fn handshake(
        &self,
        tcp: TcpStream,
        from: SocketAddr,
    ) -> Result<Option<(Claim<'_>, Stream)>, ConnectError> {
        let mut stream =
            match self.certificates.accept(configure_socket(tcp).map_err(ConnectError::Handshake)?).await {
                Ok(stream) => stream,
                // The connection was only a check that the port is open, such as a Kubernetes TCP probe.
                Err(e)
                    if matches!(e.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) =>
                {
                    return Ok(None);
                }
                Err(e) => return Err(ConnectError::Handshake(e)),
            };
        let name = certificates::peer_name(&stream).ok_or(ConnectError::MissingName)?;
        handshake::write_session_id(&mut stream, self.session).await.map_err(ConnectError::Handshake)?;
        let Hello { session, verdict } = Hello::read(&mut stream).await.map_err(ConnectError::Handshake)?;
        match verdict {
            Verdict::Accepted => {}
            Verdict::DuplicateName => return Err(ConnectError::DuplicateName(name)),
            Verdict::NameInUse => return Err(ConnectError::Denied(name)),
            Verdict::SelfConnection
            | Verdict::AlreadyConnected
            | Verdict::WrongDirection
            | Verdict::Unlisted => return Ok(None),
        }
        let peer = Peer { name, session, address: from };
        let (verdict, claim) = self.claim(&peer, false);
        handshake::write_verdict(&mut stream, verdict).await.map_err(ConnectError::Handshake)?;
        match verdict {
            Verdict::DuplicateName | Verdict::NameInUse => Err(self.conflict(peer.name)),
            _ => Ok(claim.map(|claim| (claim, stream))),
        }
    }

    /// Decides whether to accept a tunnel with `peer`. If it is accepted, also reserves the tunnel.
    fn claim(&self, peer: &Peer, has_dialled: bool) -> (Verdict, Option<Claim<'_>>) {
        let verdict = self.table().claim(peer, has_dialled, &self.peers.borrow());
        let claim = (verdict == Verdict::Accepted).then(|| Claim { lan: self, peer: peer.clone() });
        (verdict, claim)
    }

    /// Forwards frames between the tunnel and the switch until either closes or the peer is removed.
    async fn forward(&self, claim: Claim<'_>, stream: Stream) -> Result<(), ConnectError> {
        let Peer { name, address, .. } = &claim.peer;
        let switch = stead_switch::connect_trunk(&self.switch, name.as_str())
            .and_then(tokio::net::UnixStream::from_std)
            .map_err(|source| ConnectError::Switch { path: self.switch.clone(), source })?;
        self.table().forget_refusals(*address);
        (self.on_event)(Event::Connected { peer: name.clone(), address: *address });
        let reason = tokio::select! {
            end = tunnel::forward(stream, switch, self.keepalive) => end,
            () = self.peer_removed(name) => DisconnectReason::Unlisted,
        };
        let peer = name.clone();
        drop(claim);
        (self.on_event)(Event::Disconnected { peer, reason });
        Ok(())
    }

    /// Returns the error for a peer whose name is already used by this pod or by another peer.
    fn conflict(&self, name: NodeName) -> ConnectError {
        match self.table().tunnel_address(&name) {
            Some(other) => ConnectError::NameInUse { name, other },
            None => ConnectError::DuplicateName(name),
        }
    }

    /// Reports a failed attempt, unless the previous attempt for the same address failed for the same reason.
    fn report_failure(&self, address: SocketAddr, key: SocketAddr, reason: ConnectError) {
        if self.table().record_refusal(key, chain(&reason)) {
            (self.on_event)(Event::Refused { address, reason });
        }
    }

    /// Waits until `address` is removed from the peer set.
    async fn address_removed(&self, address: SocketAddr) {
        if self.peers.clone().wait_for(|all| !all.contains(&address)).await.is_err() {
            // The sender was dropped, so the set can no longer change.
            pending().await
        }
    }

    /// Waits until all addresses of a peer are removed from the peer set.
    async fn peer_removed(&self, name: &NodeName) {
        let mut peers = self.peers.clone();
        while !self.table().has_left(name, &peers.borrow_and_update()) {
            if peers.changed().await.is_err() {
                pending().await
            }
        }
    }

    fn table(&self) -> MutexGuard<'_, PeerTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Disables Nagle's algorithm, and closes the connection if sent data stays unacknowledged.
fn configure_socket(tcp: TcpStream) -> io::Result<TcpStream> {
    tcp.set_nodelay(true)?;
    set_tcp_user_timeout(&tcp, tunnel::KEEPALIVE.timeout.as_millis() as u32)?;
    Ok(tcp)
}

async fn with_timeout<T>(future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(HANDSHAKE_TIMEOUT, future).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
