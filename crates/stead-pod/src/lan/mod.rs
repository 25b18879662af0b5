//! The LAN between pods: their switches, connected by encrypted tunnels.
//!
//! ```text
//! machine ── switch ══ tunnel ─── TLS over TCP ─── tunnel ══ switch ── machine
//!            └───── pod ─────┘                    └───── pod ─────┘
//! ```
//!
//! Every two pods have one tunnel, and the pod with the smaller name dials. Pods are known by their certificates: an address only
//! says where to look. Each address of the set has a task ([`Lan::keep`]) that dials it again and again, each accepted connection
//! has one ([`Lan::admit`]), and what they know of each other is in a [`Book`].
//!
//! Does not own the switch, which decides where frames go, nor how the addresses of the pods are found.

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

/// Pause before an address is dialled again. It doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(4);
/// After this, an address whose pod has a tunnel already is dialled all the same: another pod may have got the address.
const LOOK_AGAIN: Duration = Duration::from_secs(30);
/// For a connection, and again for each part of what is said before the first frame.
const ANSWER_IN: Duration = Duration::from_secs(5);
/// Connections of unknown origin at the same time: all peers of a pod that has just started may be among them.
const MAX_NEWCOMERS: usize = 512;

/// What the tunnels of one pod need.
#[derive(Debug, Clone)]
pub struct Options {
    /// The pod's name.
    pub name: NodeName,
    /// The socket of its switch.
    pub switch: PathBuf,
    /// Where other pods connect.
    pub listen: SocketAddr,
    /// Its certificate as a node, as [`stead_agent::pki::ClusterCa::issue_node`] makes it.
    pub server: Identity,
    /// Its certificate as a client, issued to the pod's name.
    pub client: Identity,
}

/// Listens, and keeps a tunnel to each peer until it is dropped. `peers` are addresses with ports; its own may be there, too.
/// A peer loses its tunnel when its addresses leave the set, so keep the old set while names cannot be resolved. `say` gets what
/// people should know, and must not block.
///
/// # Errors
/// The certificates are unusable, or the address is taken.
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

/// What the tasks of a pod share.
struct Lan {
    /// This run of the pod.
    run: Run,
    switch: PathBuf,
    certificates: Certificates,
    patience: Patience,
    peers: watch::Receiver<BTreeSet<SocketAddr>>,
    book: Mutex<Book>,
    say: Box<dyn Fn(Event) + Send + Sync>,
}

/// What dialling an address has led to.
enum Found {
    /// This pod.
    Itself,
    /// A peer that dials itself, or has a tunnel already.
    Busy(NodeName),
    /// A tunnel, which has ended.
    Tunnel,
}

/// The only tunnel to a peer, from the agreement on it to its end.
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

    /// Dials an address for as long as it is in the set.
    async fn keep(self: Arc<Self>, address: SocketAddr) {
        let mut pause = FIRST_PAUSE;
        while self.peers.borrow().contains(&address) {
            let began = Instant::now();
            match self.dial(address).await {
                Ok(Found::Itself) => return self.left(address).await,
                Ok(Found::Busy(name)) if self.book().has_tunnel(&name) => pause = LOOK_AGAIN,
                // One that ends at once is not tried faster than one that never begins.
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
            // It has not noticed yet that the last tunnel has ended.
            Answer::Itself | Answer::Known | Answer::OtherDials => Ok(Found::Busy(name)),
        }
    }

    /// Finds out who answers at an address.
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

    /// Takes a connection, which may come from anybody.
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
            // The port of a caller is another one each time.
            self.refuse(from, SocketAddr::new(from.ip(), 0), why);
        }
    }

    /// Finds out who has connected. `None` if no tunnel is wanted.
    async fn greet(&self, tcp: TcpStream, from: SocketAddr) -> Result<Option<(Claim<'_>, Stream)>, Refusal> {
        let mut stream = match self.certificates.accept(prepared(tcp).map_err(Refusal::Handshake)?).await {
            Ok(stream) => stream,
            // Somebody who only looks whether the port is open, as Kubernetes' probes do.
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

    /// Decides whether there may be a tunnel with a peer, which this pod has dialled or not.
    fn claim(&self, peer: &Peer, has_dialled: bool) -> (Answer, Option<Claim<'_>>) {
        let answer = self.book().claim(peer, has_dialled, &self.peers.borrow());
        let claim = (answer == Answer::Welcome).then(|| Claim { lan: self, peer: peer.clone() });
        (answer, claim)
    }

    /// Connects a tunnel to the switch, until one of both ends or the peer has left the set.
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

    /// Two pods have one name: a peer, and either another peer or this pod.
    fn conflict(&self, name: NodeName) -> Refusal {
        match self.book().tunnel_address(&name) {
            Some(other) => Refusal::Taken { name, other },
            None => Refusal::Namesake(name),
        }
    }

    /// Says why there is no tunnel, unless the last attempt from or to the same place has failed for the same reason.
    fn refuse(&self, address: SocketAddr, place: SocketAddr, why: Refusal) {
        if self.book().is_news(place, chain(&why)) {
            (self.say)(Event::Refused { address, why });
        }
    }

    /// Waits until an address has left the set.
    async fn left(&self, address: SocketAddr) {
        if self.peers.clone().wait_for(|all| !all.contains(&address)).await.is_err() {
            // The set stays as it is.
            pending().await
        }
    }

    /// Waits until none of a peer's addresses is in the set.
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

/// Frames leave at once, and a connection whose bytes nobody confirms ends.
fn prepared(tcp: TcpStream) -> io::Result<TcpStream> {
    tcp.set_nodelay(true)?;
    set_tcp_user_timeout(&tcp, tunnel::PATIENCE.silence.as_millis() as u32)?;
    Ok(tcp)
}

async fn in_time<T>(what: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(ANSWER_IN, what).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
