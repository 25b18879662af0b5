//! Handles the queries that dnsmasq cannot answer. It resolves the aliases below the cluster's name. In a cluster with
//! egress, it sends the other queries to the host's name servers, from the host's network namespace.
//!
//! A cluster can therefore resolve every name that its host can, even if the resolver is on the host's loopback, behind
//! a VPN, or at an address that the cluster's network also uses. Changes to the host's name servers take effect
//! immediately.
//!
//! Their responses are inspected only to detect a failing server.

use super::{HostNetworkSpec, dns_alias::Alias};
use crate::netns;
use std::{
    fs, io,
    net::{
        IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpListener as StdListener, UdpSocket as StdUdp,
    },
    os::fd::{AsFd as _, OwnedFd},
    sync::Arc,
    time::Duration,
};
use stead_http::server::accept_loop;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{Semaphore, watch},
    task::JoinHandle,
    time::timeout,
};

/// The address to which dnsmasq forwards queries, inside the cluster's network namespace. dnsmasq itself uses port 53.
pub(crate) const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1053);
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// How long to wait for a name server before trying the next. Clients retry after five seconds (resolv.conf(5)).
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum lifetime of a TCP connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit on concurrent UDP queries, matching dnsmasq's `dns-forward-max`.
const MAX_QUERIES: usize = 150;
/// The limit on concurrent TCP connections.
const MAX_CONNECTIONS: usize = 20;
/// The delay after a failed receive, for example when memory runs out.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// The length of a DNS message header (RFC 1035, section 4.1.1).
const HEADER: usize = 12;
/// The response codes after which the next server is tried: SERVFAIL, NOTIMP and REFUSED.
const FAILURES: [u8; 3] = [SERVFAIL, 4, 5];
const SERVFAIL: u8 = 2;
const NO_ERROR: u8 = 0;

/// A running forwarder, which stops when dropped.
#[derive(Debug)]
pub(crate) struct DnsForwarder {
    tasks: [JoinHandle<()>; 2],
    settings: watch::Sender<Settings>,
}

/// The parts of a network's spec that decide where a query goes.
#[derive(Debug, Clone)]
struct Settings {
    cluster: String,
    /// An address on which dnsmasq listens.
    dnsmasq: Option<IpAddr>,
    has_egress: bool,
}

impl Settings {
    fn of(spec: &HostNetworkSpec) -> Self {
        Self {
            cluster: spec.name_in_dns().to_string(),
            dnsmasq: spec.bridges.iter().find_map(|bridge| Some(bridge.addresses.first()?.addr())),
            has_egress: spec.has_nat(),
        }
    }
}

struct Router {
    /// The cluster's network namespace.
    ns: OwnedFd,
    settings: watch::Receiver<Settings>,
}

impl Router {
    async fn answer(&self, query: Vec<u8>, transport: Transport) -> Vec<u8> {
        let settings = self.settings.borrow().clone();
        match self.resolve_alias(&query, &settings).await {
            Some(answer) if answer[3] & 0x0f == NO_ERROR || !settings.has_egress => answer,
            _ if settings.has_egress => resolve(query, &name_servers(), transport).await,
            _ => resolve(query, &[], transport).await,
        }
    }

    /// Returns dnsmasq's response if the query is for an alias.
    async fn resolve_alias(&self, query: &[u8], settings: &Settings) -> Option<Vec<u8>> {
        let alias = Alias::of(query, &settings.cluster)?;
        let dnsmasq = SocketAddr::new(settings.dnsmasq?, 53);
        let socket = netns::inside(self.ns.as_fd(), || socket_for(dnsmasq)).ok()?;
        let response = timeout(RESPONSE_TIMEOUT, exchange_udp(socket, &alias.query())).await;
        alias.response(&response.ok()?.ok()?)
    }
}

impl Drop for DnsForwarder {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl DnsForwarder {
    /// Listens inside `ns`. Upstream queries are sent from the caller's namespace.
    pub(crate) fn start(ns: OwnedFd, spec: &HostNetworkSpec) -> io::Result<Self> {
        let (udp, tcp) =
            netns::inside(ns.as_fd(), || Ok((StdUdp::bind(ADDRESS)?, StdListener::bind(ADDRESS)?)))?;
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        let (udp, tcp) = (UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?);
        let settings = watch::Sender::new(Settings::of(spec));
        let router = Arc::new(Router { ns, settings: settings.subscribe() });
        let tasks =
            [tokio::spawn(serve(Arc::new(udp), Arc::clone(&router))), tokio::spawn(accept(tcp, router))];
        Ok(Self { tasks, settings })
    }

    pub(crate) fn update(&self, spec: &HostNetworkSpec) {
        self.settings.send_replace(Settings::of(spec));
    }
}

async fn serve(socket: Arc<UdpSocket>, router: Arc<Router>) {
    let permits = Arc::new(Semaphore::new(MAX_QUERIES));
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
            tokio::time::sleep(FAILURE_PAUSE).await;
            continue;
        };
        // Drop the query when at the limit. The client will retry.
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let (query, socket) = (buffer[..length].to_vec(), Arc::clone(&socket));
        if query.len() < HEADER {
            continue;
        }
        let router = Arc::clone(&router);
        tokio::spawn(async move {
            let _permit = permit;
            let _ = socket.send_to(&router.answer(query, Transport::Udp).await, from).await;
        });
    }
}

#[derive(Debug, Clone, Copy)]
enum Transport {
    Udp,
    Tcp,
}

/// Returns the first successful response from `servers`. If all fail, returns the last failure response or a generated
/// SERVFAIL.
async fn resolve(mut query: Vec<u8>, servers: &[SocketAddr], transport: Transport) -> Vec<u8> {
    let mut failure = None;
    for server in servers {
        let exchange = async {
            match transport {
                Transport::Udp => exchange_udp(socket_for(*server)?, &query).await,
                Transport::Tcp => query_tcp(&query, *server).await,
            }
        };
        match timeout(RESPONSE_TIMEOUT, exchange).await {
            Ok(Ok(answer)) if FAILURES.contains(&(answer[3] & 0x0f)) => failure = Some(answer),
            Ok(Ok(answer)) => return answer,
            _ => {}
        }
    }
    failure.unwrap_or_else(|| {
        // Turn the query into a SERVFAIL response.
        query[2] |= 0x80;
        query[3] = query[3] & 0xf0 | SERVFAIL;
        query
    })
}

/// Returns a UDP socket that is connected to `server`.
fn socket_for(server: SocketAddr) -> io::Result<StdUdp> {
    let from: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = StdUdp::bind((from, 0))?;
    socket.connect(server)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

async fn exchange_udp(socket: StdUdp, query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::from_std(socket)?;
    socket.send(query).await?;
    let mut answer = vec![0; usize::from(u16::MAX)];
    loop {
        let length = socket.recv(&mut answer).await?;
        if length >= HEADER && answer[..2] == query[..2] && answer[2] & 0x80 != 0 {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

async fn query_tcp(query: &[u8], server: SocketAddr) -> io::Result<Vec<u8>> {
    let mut server = TcpStream::connect(server).await?;
    write_message(&mut server, query).await?;
    match read_message(&mut server).await? {
        answer if answer.len() >= HEADER => Ok(answer),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Reads a DNS message from TCP, where it is prefixed with its length (RFC 1035, section 4.2.2).
async fn read_message(from: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(from.read_u16().await?)];
    from.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(to: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    to.write_all(&[&length.to_be_bytes()[..], message].concat()).await
}

/// Answers the queries on a TCP connection in order, until the client closes it.
async fn serve_connection(client: &mut TcpStream, router: &Router) -> io::Result<()> {
    loop {
        let query = read_message(client).await?;
        if query.len() < HEADER {
            return Ok(());
        }
        write_message(client, &router.answer(query, Transport::Tcp).await).await?;
    }
}

/// Accepts TCP connections, which clients use for long responses.
async fn accept(listener: TcpListener, router: Arc<Router>) {
    let serve = move |mut client, _| {
        let router = Arc::clone(&router);
        async move {
            let _ = timeout(CONNECTION_TIMEOUT, serve_connection(&mut client, &router)).await;
        }
    };
    accept_loop(&listener, MAX_CONNECTIONS, serve).await;
}

/// Returns the host's current name servers.
fn name_servers() -> Vec<SocketAddr> {
    parse_resolv_conf(&String::from_utf8_lossy(&fs::read(RESOLV_CONF).unwrap_or_default()), interface)
}

/// Parses the name servers in a resolv.conf. If it lists none, the default is the local host (resolv.conf(5)).
fn parse_resolv_conf(resolv_conf: &str, interface: impl Fn(&str) -> Option<u32>) -> Vec<SocketAddr> {
    let server = |line: &str| -> Option<SocketAddr> {
        let address_text = line.trim().strip_prefix("nameserver")?.split_whitespace().next()?;
        match address_text.split_once('%') {
            Some((address, zone)) => {
                Some(SocketAddrV6::new(address.parse().ok()?, 53, 0, interface(zone)?).into())
            }
            None => Some((address_text.parse::<IpAddr>().ok()?, 53).into()),
        }
    };
    let found: Vec<SocketAddr> = resolv_conf.lines().filter_map(server).collect();
    if found.is_empty() { vec![(Ipv4Addr::LOCALHOST, 53).into()] } else { found }
}

/// Returns an interface's index.
fn interface(name: &str) -> Option<u32> {
    if name.contains('/') {
        return None;
    }
    fs::read_to_string(format!("/sys/class/net/{name}/ifindex")).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_name_servers_are_parsed() {
        let text = "# x\nnameserver 127.0.0.53\nnameserver\t192.0.2.1 # y\nnameserver fe80::1%eth0\nnameserver fe80::1%no\n\
                    nameserver x\nsearch a\n";
        let found = parse_resolv_conf(text, |name| (name == "eth0").then_some(7));
        let addresses: Vec<String> = found.iter().map(SocketAddr::to_string).collect();
        assert_eq!(addresses, ["127.0.0.53:53", "192.0.2.1:53", "[fe80::1%7]:53"]);
        assert_eq!(parse_resolv_conf("search a", |_| None), ["127.0.0.1:53".parse().unwrap()]);
    }

    /// Starts a name server that always responds with `code`.
    async fn server(code: u8) -> (SocketAddr, JoinHandle<()>) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let task = tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                buffer[2] |= 0x80;
                buffer[3] = code;
                socket.send_to(&buffer[..length], from).await.unwrap();
            }
        });
        (address, task)
    }

    #[tokio::test]
    async fn first_successful_server_wins() {
        let query = [&[1, 2, 1, 0][..], &[0; 20]].concat();
        let code =
            async |servers: &[SocketAddr]| resolve(query.clone(), servers, Transport::Udp).await[3] & 0x0f;
        let (refuses, _r) = server(5).await;
        let (knows, _k) = server(0).await;
        let closed = StdUdp::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        assert_eq!(code(&[closed, refuses, knows]).await, 0);
        assert_eq!(code(&[refuses, closed]).await, 5);
        assert_eq!(code(&[closed]).await, SERVFAIL);
    }

    #[tokio::test]
    async fn tcp_queries_also_fail_over() {
        let server = async |code: u8| {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let task = tokio::spawn(async move {
                while let Ok((mut client, _)) = listener.accept().await {
                    let mut message = read_message(&mut client).await.unwrap();
                    message[2] |= 0x80;
                    message[3] = code;
                    message.resize(20_000, 7);
                    write_message(&mut client, &message).await.unwrap();
                }
            });
            (address, task)
        };
        let query = [&[1, 2, 1, 0][..], &[0; 20]].concat();
        let ((refuses, _r), (knows, _k)) = (server(5).await, server(0).await);
        // This server is unresponsive.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = silent.local_addr().unwrap();
        let got = resolve(query, &[refuses, silent, knows], Transport::Tcp).await;
        assert_eq!((got[..2].to_vec(), got[3] & 0x0f, got.len()), (vec![1, 2], 0, 20_000));
    }
}
