//! Published ports: listening in the host's network namespace, connecting inside the cluster's.
//!
//! Owns the listeners and the connections through them, and which of several targets a connection goes to. Does not own
//! which ports are published.

use crate::{files, netns, network::PublishTarget};
use rustix::net::sockopt;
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
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::JoinHandle,
};

/// How long a connection may wait for a node that answers.
const CONNECT_PATIENCE: Duration = Duration::from_secs(10);
/// How long one of several is waited for: the kernel of a node that is there answers within milliseconds.
const NEXT_PATIENCE: Duration = Duration::from_secs(1);
/// When a node that may be replaced by another is asked whether it is still there, after a silence.
const SILENCE: Duration = Duration::from_secs(2);
/// How often it is asked, a second apart, before its connections are given up.
const SILENT_PROBES: u32 = 3;
/// Connections through all published ports together; each takes two descriptors of the supervisor.
const MAX_CONNECTIONS: usize = 400;
/// Pause after a failed accept, e.g. when no descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

struct Accepted {
    client: StdStream,
    aim: Arc<Aim>,
    _permit: OwnedSemaphorePermit,
}

/// The thread inside the cluster's network namespace through which connections are made.
#[derive(Debug, Clone)]
pub(crate) struct Gate {
    accepted: mpsc::UnboundedSender<Accepted>,
    room: Arc<Semaphore>,
}

impl std::fmt::Debug for Accepted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "connection to one of {:?}", self.aim.targets)
    }
}

/// Where connections to a published port go: to one of its targets.
#[derive(Debug)]
struct Aim {
    targets: Vec<SocketAddr>,
    /// The one that answered last, by its index: it is tried first.
    answers: AtomicUsize,
    /// By what this host proves who it is.
    identity: Option<PathBuf>,
}

/// A connection to a node, encrypted or not.
trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

impl Aim {
    fn of(wish: &PublishTarget) -> Arc<Self> {
        let targets = [wish.target].into_iter().chain(wish.others.iter().copied()).collect();
        Arc::new(Self { targets, answers: AtomicUsize::new(0), identity: wish.identity.clone() })
    }

    /// Reaches a target, and proves who we are if it asks for that.
    async fn reach(&self) -> io::Result<Box<dyn Duplex>> {
        let connecting = tokio::time::timeout(CONNECT_PATIENCE, self.connect());
        let node = connecting.await.map_err(|_| io::ErrorKind::TimedOut)??;
        // Small requests are sent at once.
        let _ = node.set_nodelay(true);
        let Some(file) = &self.identity else { return Ok(Box::new(node)) };
        // Read each time: it is renewed.
        let identity: Identity = files::read_json(file).ok_or(io::ErrorKind::NotFound)?;
        let speaking = tokio::time::timeout(CONNECT_PATIENCE, tls::connect(&identity, node));
        Ok(Box::new(speaking.await.map_err(|_| io::ErrorKind::TimedOut)??))
    }

    /// Connects to the first target that answers. One that did not is asked last by the next connections.
    async fn connect(&self) -> io::Result<TcpStream> {
        let count = self.targets.len();
        if count == 1 {
            return connect_to_node(self.targets[0]).await;
        }
        let first = self.answers.load(Ordering::Relaxed);
        let mut failure = io::ErrorKind::NotFound.into();
        for at in (first..first + count).map(|at| at % count) {
            let connecting = tokio::time::timeout(NEXT_PATIENCE, connect_to_node(self.targets[at])).await;
            match connecting.map_err(|_| io::ErrorKind::TimedOut.into()).flatten() {
                Ok(node) => {
                    self.answers.store(at, Ordering::Relaxed);
                    notice_silence(&node)?;
                    return Ok(node);
                }
                Err(e) => {
                    self.answers.store((at + 1) % count, Ordering::Relaxed);
                    failure = e;
                }
            }
        }
        Err(failure)
    }
}

/// Connects within the cluster's networks, never through the default route that NAT adds.
async fn connect_to_node(target: SocketAddr) -> io::Result<TcpStream> {
    stead_os::route::check(target.ip(), &[])?;
    TcpStream::connect(target).await
}

/// A machine that was killed does not close its connections. Where another could answer, the client's end is closed soon.
fn notice_silence(node: &TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(node, SILENCE)?;
    sockopt::set_tcp_keepintvl(node, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(node, SILENT_PROBES)?;
    sockopt::set_socket_keepalive(node, true)?;
    let longest = SILENCE + Duration::from_secs(1) * SILENT_PROBES;
    sockopt::set_tcp_user_timeout(node, longest.as_millis() as u32)?;
    Ok(())
}

impl Gate {
    /// Starts the thread; it ends when the last clone of the gate is gone.
    pub(crate) fn open(netns: OwnedFd) -> io::Result<Self> {
        let (accepted, mut arriving) = mpsc::unbounded_channel::<Accepted>();
        let (ready, is_ready) = std::sync::mpsc::channel();
        thread::Builder::new().name("gate".to_owned()).spawn(move || {
            let runtime = netns::enter(netns.as_fd())
                .and_then(|()| tokio::runtime::Builder::new_current_thread().enable_all().build());
            match runtime {
                Err(e) => drop(ready.send(Err(e))),
                Ok(runtime) => {
                    let _ = ready.send(Ok(()));
                    runtime.block_on(async {
                        while let Some(one) = arriving.recv().await {
                            tokio::spawn(carry(one));
                        }
                    });
                }
            }
        })?;
        is_ready.recv().map_err(|_| io::Error::other("the thread for published ports is gone"))??;
        Ok(Self { accepted, room: Arc::new(Semaphore::new(MAX_CONNECTIONS)) })
    }
}

/// Connects and copies both ways. Each direction is closed by itself when its sender is done.
async fn carry(one: Accepted) {
    let go = async {
        one.client.set_nonblocking(true)?;
        let mut client = TcpStream::from_std(one.client)?;
        let mut node = match one.aim.reach().await {
            Ok(node) => node,
            Err(e) => {
                // With a reset the client sees a refusal; an orderly end would look like an empty answer.
                let _ = client.set_zero_linger();
                return Err(e);
            }
        };
        let _ = client.set_nodelay(true);
        tokio::io::copy_bidirectional(&mut client, &mut node).await
    };
    // A broken connection concerns its two ends only.
    let _: io::Result<_> = go.await;
}

/// One published port.
#[derive(Debug)]
pub(crate) struct Forwarder {
    /// The address it listens on, with the port resolved.
    pub listening: SocketAddr,
    publish: String,
    aim: watch::Sender<Arc<Aim>>,
    task: JoinHandle<()>,
}

impl Forwarder {
    /// Listens as published; with port 0 on the port it had `before`, if that is free.
    pub(crate) async fn listen(
        gate: &Gate,
        wish: &PublishTarget,
        before: Option<SocketAddr>,
    ) -> io::Result<Self> {
        let wanted = wish.publish.listen;
        let listener = match before.filter(|b| wanted.port() == 0 && b.ip() == wanted.ip()) {
            Some(again) => match TcpListener::bind(again).await {
                Ok(listener) => listener,
                Err(_) => TcpListener::bind(wanted).await?,
            },
            None => TcpListener::bind(wanted).await?,
        };
        let listening = listener.local_addr()?;
        let (aim, aimed) = watch::channel(Aim::of(wish));
        let task = tokio::spawn(accept(listener, aimed, gate.clone()));
        Ok(Self { listening, publish: wish.publish.to_string(), aim, task })
    }

    /// Whether it is the one for `wish`, as published.
    pub(crate) fn is_for(&self, wish: &PublishTarget) -> bool {
        self.publish == wish.publish.to_string()
    }

    /// Makes it the one for `wish`: new connections go to its targets.
    pub(crate) fn aim(&mut self, wish: &PublishTarget) {
        self.publish = wish.publish.to_string();
        self.aim.send_replace(Aim::of(wish));
    }

    /// Stops listening; when this returns, the address is free. Connections stay.
    pub(crate) async fn close(mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, aim: watch::Receiver<Arc<Aim>>, gate: Gate) {
    loop {
        let Ok(permit) = Arc::clone(&gate.room).acquire_owned().await else { return };
        match listener.accept().await.and_then(|(client, _)| client.into_std()) {
            Ok(client) => {
                let aim = Arc::clone(&aim.borrow());
                if gate.accepted.send(Accepted { client, aim, _permit: permit }).is_err() {
                    return;
                }
            }
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_go_to_the_target_that_answers() {
        // Ports on which nobody listens any more.
        let closed = async || TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        let targets = vec![closed().await, open, closed().await];
        let aim = Aim { targets, answers: AtomicUsize::new(0), identity: None };
        for _ in 0..2 {
            assert_eq!(aim.connect().await.unwrap().peer_addr().unwrap(), open);
            assert_eq!(aim.answers.load(Ordering::Relaxed), 1);
        }
        drop(listener);
        assert_eq!(aim.connect().await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
    }
}
