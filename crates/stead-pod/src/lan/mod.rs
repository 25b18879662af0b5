//! The LAN between pods: connects their switches with a full mesh of TLS tunnels.
//!
//! ```text
//! machine ── switch ══ tunnel ─── TLS over TCP ─── tunnel ══ switch ── machine
//!            └───── pod ─────┘                    └───── pod ─────┘
//! ```
//!
//! Each pair of pods has one tunnel, dialled by the pod with the lower name. Pods are identified by their certificates,
//! not their addresses. One task per peer address redials it ([`Lan::dial_loop`]), one task serves each incoming
//! connection ([`Lan::serve_incoming`]), and they share a [`PeerTable`].
//!
//! Frame forwarding is left to the switch, and peer discovery to the caller.

mod book;
mod certificates;
mod event;
mod greeting;
#[cfg(test)]
mod tests;
mod tunnel;

pub use event::{End, Event, LanError, Refusal};

use book::{Answer, Book, Peer};
use certificates::{Certificates, Stream};
use greeting::{Greeting, Run};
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
use stead_http::limiter::{HandshakeLimiter, Permit};
use stead_model::NodeName;
use stead_os::chain;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tunnel::Patience;

/// Initial delay before redialling. It doubles up to [`MAX_BACKOFF`].
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(4);
/// An address whose pod already has a tunnel is still redialled at this interval, in case another pod has taken the
/// address.
const LOOK_AGAIN: Duration = Duration::from_secs(30);
/// Timeout for connecting, and for each step of the handshake.
const ANSWER_IN: Duration = Duration::from_secs(5);
/// Limit on unauthenticated connections. All peers may connect at the same time when a pod starts.
const MAX_NEWCOMERS: usize = 512;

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
/// `peers` may include this pod's own address. A peer's tunnel is closed when its addresses are removed, so callers
/// should keep the old set during a DNS outage. `on_event` must not block.
///
/// # Errors
/// Fails if a certificate is invalid or the listen address is in use.
pub async fn run(
    options: Options,
    peers: watch::Receiver<BTreeSet<SocketAddr>>,
    say: impl Fn(Event) + Send + Sync + 'static,
) -> Result<(), LanError> {
    let address = options.listen;
    let listener = TcpListener::bind(address).await.map_err(|source| LanError::Listen { address, source })?;
    Arc::new(Lan::new(options, peers, say)?).run(listener).await;
    Ok(())
}

/// State shared by the dialling and accepting tasks.
struct Lan {
    run: Run,
    switch: PathBuf,
    certificates: Certificates,
    patience: Patience,
    peers: watch::Receiver<BTreeSet<SocketAddr>>,
    book: Mutex<Book>,
    say: Box<dyn Fn(Event) + Send + Sync>,
}

/// The outcome of dialling an address.
enum Found {
    /// The address belongs to this pod.
    Itself,
    /// The peer already has a tunnel, or is the side that should dial.
    Busy(NodeName),
    /// A tunnel was established and has since closed.
    Tunnel,
}

/// Reserves the single tunnel to a peer, from the handshake until it is dropped.
struct Claim<'l> {
    lan: &'l Lan,
    peer: Peer,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.lan.book().release(&self.peer.name);
    }
}

impl Lan {
    fn new(
        options: Options,
        peers: watch::Receiver<BTreeSet<SocketAddr>>,
        say: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<Self, LanError> {
        let certificates = Certificates::new(&options.name, &options.server, &options.client)?;
        let run = greeting::random_run()?;
        let book = Mutex::new(Book::new(options.name, run));
        let (switch, patience) = (options.switch, tunnel::PATIENCE);
        Ok(Self { run, switch, certificates, patience, peers, book, say: Box::new(say) })
    }

    async fn run(self: Arc<Self>, listener: TcpListener) {
        let mut newcomers = HandshakeLimiter::new(MAX_NEWCOMERS);
        let mut peers = self.peers.clone();
        let mut tasks = JoinSet::new();
        let mut dialled = BTreeMap::new();
        loop {
            dialled.retain(|_, task: &mut tokio::task::AbortHandle| !task.is_finished());
            for address in peers.borrow_and_update().iter().copied() {
                dialled.entry(address).or_insert_with(|| tasks.spawn(self.clone().keep(address)));
            }
            tokio::select! {
                Ok(()) = peers.changed() => {}
                Some(_) = tasks.join_next() => {}
                (tcp, from) = self.accept(&listener) => {
                    tasks.spawn(self.clone().admit(tcp, from, newcomers.admit(from.ip())));
                }
            }
        }
    }

    async fn accept(&self, listener: &TcpListener) -> (TcpStream, SocketAddr) {
        loop {
            match listener.accept().await {
                Ok(accepted) => return accepted,
                Err(e) => {
                    (self.say)(Event::NotAccepted(e));
                    sleep(LONGEST_PAUSE).await;
                }
            }
        }
    }

    /// Dials `address` repeatedly for as long as it is in the peer set.
    async fn keep(self: Arc<Self>, address: SocketAddr) {
        let mut pause = FIRST_PAUSE;
        while self.peers.borrow().contains(&address) {
            let began = Instant::now();
            match self.dial(address).await {
                Ok(Found::Itself) => return self.left(address).await,
                Ok(Found::Busy(name)) if self.book().has_tunnel(&name) => pause = LOOK_AGAIN,
                // Reset the backoff only after a tunnel that lasted, so that one that closes immediately is not retried
                // in a tight loop.
                Ok(Found::Tunnel) if began.elapsed() > LONGEST_PAUSE => pause = FIRST_PAUSE,
                Ok(Found::Busy(_) | Found::Tunnel) => {}
                Err(why) => self.refuse(address, address, why),
            }
            tokio::select! {
                () = sleep(pause) => pause = (2 * pause).min(LONGEST_PAUSE),
                () = self.left(address) => {}
            }
        }
    }

    async fn dial(&self, address: SocketAddr) -> Result<Found, Refusal> {
        let (peer, mut stream) = self.reach(address).await?;
        let name = peer.name.clone();
        self.book().answered(address, &name, &self.peers.borrow());
        let (answer, claim) = self.claim(&peer, true);
        let greeting = Greeting { run: self.run, answer };
        in_time(greeting.write(&mut stream)).await.map_err(Refusal::Handshake)?;
        let Some(claim) = claim else {
            return match answer {
                Answer::Itself => Ok(Found::Itself),
                Answer::Namesake | Answer::Taken => Err(self.conflict(name)),
                Answer::Welcome | Answer::Known | Answer::OtherDials | Answer::Unlisted => {
                    Ok(Found::Busy(name))
                }
            };
        };
        match in_time(greeting::read_answer(&mut stream)).await.map_err(Refusal::Handshake)? {
            Answer::Welcome => self.carry(claim, stream).await.map(|()| Found::Tunnel),
            Answer::Unlisted => Err(Refusal::Unlisted(name)),
            Answer::Namesake | Answer::Taken => Err(Refusal::Denied(name)),
            // The peer has not noticed yet that the previous tunnel closed.
            Answer::Itself | Answer::Known | Answer::OtherDials => Ok(Found::Busy(name)),
        }
    }

    /// Connects to `address` and identifies the pod there.
    async fn reach(&self, address: SocketAddr) -> Result<(Peer, Stream), Refusal> {
        let tcp = in_time(TcpStream::connect(address)).await.map_err(Refusal::Unreachable)?;
        let meet = async {
            let mut stream = self.certificates.dial(prepared(tcp)?).await?;
            Ok((greeting::read_run(&mut stream).await?, stream))
        };
        let (run, stream) = in_time(meet).await.map_err(Refusal::Handshake)?;
        let name = certificates::node_of(&stream).ok_or(Refusal::Nameless)?;
        Ok((Peer { name, run, address }, stream))
    }

    /// Serves an incoming connection, which is not yet authenticated.
    async fn admit(self: Arc<Self>, tcp: TcpStream, from: SocketAddr, seat: Permit) {
        let greeted = in_time(async { Ok(self.greet(tcp, from).await) });
        let Some(greeted) = seat.run(greeted).await else { return };
        let admitted = greeted.unwrap_or_else(|e| Err(Refusal::Handshake(e)));
        let ended = match admitted {
            Ok(Some((claim, stream))) => self.carry(claim, stream).await,
            Ok(None) => Ok(()),
            Err(why) => Err(why),
        };
        if let Err(why) = ended {
            // Ignore the source port, which differs for each attempt.
            self.refuse(from, SocketAddr::new(from.ip(), 0), why);
        }
    }

    /// Performs the listener's side of the handshake. Returns `None` if the connection should be closed without an
    /// error.
    async fn greet(&self, tcp: TcpStream, from: SocketAddr) -> Result<Option<(Claim<'_>, Stream)>, Refusal> {
        let mut stream = match self.certificates.accept(prepared(tcp).map_err(Refusal::Handshake)?).await {
            Ok(stream) => stream,
            // A port check, such as a Kubernetes TCP probe.
            Err(e) if matches!(e.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => {
                return Ok(None);
            }
            Err(e) => return Err(Refusal::Handshake(e)),
        };
        let name = certificates::node_of(&stream).ok_or(Refusal::Nameless)?;
        greeting::write_run(&mut stream, self.run).await.map_err(Refusal::Handshake)?;
        let Greeting { run, answer } = Greeting::read(&mut stream).await.map_err(Refusal::Handshake)?;
        match answer {
            Answer::Welcome => {}
            Answer::Namesake => return Err(Refusal::Namesake(name)),
            Answer::Taken => return Err(Refusal::Denied(name)),
            Answer::Itself | Answer::Known | Answer::OtherDials | Answer::Unlisted => return Ok(None),
        }
        let peer = Peer { name, run, address: from };
        let (answer, claim) = self.claim(&peer, false);
        greeting::write_answer(&mut stream, answer).await.map_err(Refusal::Handshake)?;
        match answer {
            Answer::Namesake | Answer::Taken => Err(self.conflict(peer.name)),
            _ => Ok(claim.map(|claim| (claim, stream))),
        }
    }

    /// Decides whether to accept a tunnel with `peer`, and reserves it if so.
    fn claim(&self, peer: &Peer, has_dialled: bool) -> (Answer, Option<Claim<'_>>) {
        let answer = self.book().claim(peer, has_dialled, &self.peers.borrow());
        let claim = (answer == Answer::Welcome).then(|| Claim { lan: self, peer: peer.clone() });
        (answer, claim)
    }

    /// Forwards frames between the tunnel and the switch until either closes or the peer is removed.
    async fn carry(&self, claim: Claim<'_>, stream: Stream) -> Result<(), Refusal> {
        let Peer { name, address, .. } = &claim.peer;
        let switch = stead_switch::connect_trunk(&self.switch, name.as_str())
            .and_then(tokio::net::UnixStream::from_std)
            .map_err(|source| Refusal::Switch { path: self.switch.clone(), source })?;
        self.book().forget_refusals(*address);
        (self.say)(Event::Connected { peer: name.clone(), address: *address });
        let why = tokio::select! {
            end = tunnel::carry(stream, switch, self.patience) => end,
            () = self.unlisted(name) => End::Unlisted,
        };
        let peer = name.clone();
        drop(claim);
        (self.say)(Event::Gone { peer, why });
        Ok(())
    }

    /// Returns the error for a peer whose name is already used by this pod or by another peer.
    fn conflict(&self, name: NodeName) -> Refusal {
        match self.book().tunnel_address(&name) {
            Some(other) => Refusal::Taken { name, other },
            None => Refusal::Namesake(name),
        }
    }

    /// Reports a failed attempt, unless the previous attempt for the same address failed for the same reason.
    fn refuse(&self, address: SocketAddr, place: SocketAddr, why: Refusal) {
        if self.book().is_news(place, chain(&why)) {
            (self.say)(Event::Refused { address, why });
        }
    }

    /// Waits until `address` is removed from the peer set.
    async fn left(&self, address: SocketAddr) {
        if self.peers.clone().wait_for(|all| !all.contains(&address)).await.is_err() {
            // The sender was dropped, so the set can no longer change.
            pending().await
        }
    }

    /// Waits until all addresses of a peer are removed from the peer set.
    async fn unlisted(&self, name: &NodeName) {
        let mut peers = self.peers.clone();
        while !self.book().has_left(name, &peers.borrow_and_update()) {
            if peers.changed().await.is_err() {
                pending().await
            }
        }
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Disables Nagle's algorithm, and closes the connection if sent data stays unacknowledged.
fn prepared(tcp: TcpStream) -> io::Result<TcpStream> {
    tcp.set_nodelay(true)?;
    set_tcp_user_timeout(&tcp, tunnel::PATIENCE.silence.as_millis() as u32)?;
    Ok(tcp)
}

async fn in_time<T>(what: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(ANSWER_IN, what).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
