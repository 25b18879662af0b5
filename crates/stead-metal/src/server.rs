//! The netboot HTTP server. One port serves public files over plain HTTP and node specs and overlays over TLS.
//!
//! This module handles connections and routing. The [`Inventory`] decides whether a machine may receive its spec.

use crate::{Event, EventSink, Inventory, Machine, ServeError, dhcp, image::Part, tftp};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::{Frame, Incoming},
    header,
    header::HeaderValue,
};
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::unix::fs::FileExt,
    path::Path,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use stead_agent::{pki::ClusterCa, tls};
use stead_core::{ClusterName, MacAddress, NodeName};
use stead_http::server::{Limits, accept_loop, serve_connection};
use stead_image::boot_media::{initrd_part, join_arguments, pxe};
use stead_spec::metal::{Claim, Ticket, cmdline};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::mpsc,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;

/// Maximum concurrent connections, sized for a whole rack booting at once.
const MAX_CONNECTIONS: usize = 512;
/// Maximum connections per client address. Firmware opens one or two.
const MAX_CONNECTIONS_PER_PEER: usize = 32;
/// How long a client may stop accepting data before it is disconnected, in milliseconds.
const STALLED_MS: u32 = 60_000;
/// Timeout for the TLS handshake and for reading request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_CLAIM_BYTES: usize = 4096;
/// Chunk size for streaming an image.
const CHUNK_BYTES: usize = 256 << 10;
/// The first byte of a TLS connection: the handshake record type.
const TLS: u8 = 0x16;
/// How often an unknown machine retries, in seconds.
const RETRY_SECONDS: u32 = 10;

/// Configuration of the netboot server.
#[derive(Debug, Clone)]
pub struct Settings {
    pub listen: SocketAddr,
    /// Kernel arguments for all machines.
    pub arguments: String,
    /// Whether unknown machines are ignored instead of being asked to retry.
    pub is_strict: bool,
    /// Whether to serve iPXE over TFTP.
    pub tftp: bool,
    /// Whether UEFI machines get the iPXE that uses the firmware's network driver.
    pub snp: bool,
    /// The interface to run proxyDHCP on.
    pub proxy_dhcp: Option<String>,
}

impl Settings {
    /// Checks that a machine's kernel arguments, together with the common ones, can be passed to its kernel, and
    /// that it can fetch its overlays.
    pub fn check(&self, machine: &Machine) -> Result<(), ServeError> {
        machine.check_overlays()?;
        cmdline::check(&join_arguments(&[&machine.arguments, &self.arguments]))
            .map_err(|e| ServeError::KernelArguments { node: machine.node.clone(), reason: e.to_string() })
    }

    /// Returns the proxyDHCP interface and the address to announce on it.
    fn proxy(&self) -> Result<Option<(String, Ipv4Addr)>, ServeError> {
        let Some(interface) = &self.proxy_dhcp else { return Ok(None) };
        // The kernel treats an empty name as all interfaces, and truncates a long name.
        if !(1..=15).contains(&interface.len()) {
            return Err(ServeError::InterfaceName(interface.clone()));
        }
        match self.listen.ip() {
            IpAddr::V4(server) if !server.is_unspecified() => Ok(Some((interface.clone(), server))),
            _ => Err(ServeError::ProxyAddress),
        }
    }
}

/// The netboot server.
pub struct Server {
    shared: Arc<Shared>,
    listen: IpAddr,
    listener: TcpListener,
    acceptor: TlsAcceptor,
    tftp: Option<(UdpSocket, tftp::Files)>,
    /// The proxyDHCP sockets and the address to announce on them.
    proxy: Option<([UdpSocket; 2], Ipv4Addr)>,
}

struct Shared {
    inventory: Arc<Mutex<Inventory>>,
    /// iPXE for UEFI, if it is installed.
    ipxe: Option<Part>,
    ca_pem: String,
    port: u16,
    arguments: String,
    is_strict: bool,
    emit: EventSink,
}

/// Locks the inventory, ignoring poisoning.
fn lock(inventory: &Mutex<Inventory>) -> MutexGuard<'_, Inventory> {
    inventory.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Server {
    /// Binds all ports.
    pub async fn bind(
        settings: Settings,
        inventory: Arc<Mutex<Inventory>>,
        emit: EventSink,
    ) -> Result<Self, ServeError> {
        lock(&inventory).machines().try_for_each(|machine| settings.check(machine))?;
        let proxy = settings.proxy()?;
        let (dir, for_uefi) =
            (Path::new(crate::IPXE_DIR), if settings.snp { tftp::FOR_UEFI_SNP } else { tftp::FOR_UEFI });
        let files = settings.tftp.then(|| tftp::files(dir, for_uefi)).transpose()?;
        let ipxe = match tftp::read(&dir.join(for_uefi)) {
            Err(e) if settings.snp => return Err(e),
            read => read.ok().map(|bytes| Part::Bytes(bytes.into())),
        };
        let address = settings.listen;
        let listen = |source| ServeError::Listen { what: "TCP", address, source };
        let listener = TcpListener::bind(address).await.map_err(listen)?;
        let port = listener.local_addr().map_err(listen)?.port();
        let tftp = match files {
            Some(files) => Some((tftp::listen(address.ip()).await?, files)),
            None => None,
        };
        let proxy = match proxy {
            Some((interface, server)) => Some((dhcp::listen(&interface)?, server)),
            None => None,
        };
        // Create a temporary CA that only signs this server's certificate.
        let now = SystemTime::now().into();
        let ca = ClusterCa::create(&ClusterName::new("serve")?, now)?;
        let identity = ca.issue_node(&NodeName::new(Ticket::SERVER)?, &[], now)?;
        let shared = Shared {
            inventory,
            ipxe,
            ca_pem: ca.certificate_pem().to_owned(),
            port,
            arguments: settings.arguments.clone(),
            is_strict: settings.is_strict,
            emit,
        };
        let acceptor = TlsAcceptor::from(tls::anonymous_server_config(&identity)?);
        Ok(Self { shared: Arc::new(shared), listen: address.ip(), listener, acceptor, tftp, proxy })
    }

    pub fn port(&self) -> u16 {
        self.shared.port
    }

    /// Serves until the future is dropped.
    pub async fn run(self) {
        let Self { shared, listen, listener, acceptor, tftp, proxy } = self;
        let tftp = async {
            let Some((socket, files)) = tftp else { return };
            tftp::serve(socket, listen, files).await;
        };
        let dhcp = async {
            let Some((sockets, server)) = proxy else { return };
            let script = format!("http://{server}:{}/boot.ipxe", shared.port);
            let is_known = |mac| !shared.is_strict || lock(&shared.inventory).machine(mac).is_some();
            dhcp::serve(&sockets, dhcp::Offer { server, script }, is_known, &shared.emit).await;
        };
        tokio::join!(accept(&listener, &acceptor, &shared), tftp, dhcp);
    }
}

async fn accept(listener: &TcpListener, acceptor: &TlsAcceptor, shared: &Arc<Shared>) {
    // Each client address has an `Arc`, and every connection from that address holds a clone. The strong count
    // therefore tracks the number of connections.
    let mut open: BTreeMap<IpAddr, Arc<()>> = BTreeMap::new();
    let handle = |stream: TcpStream, from: SocketAddr| {
        open.retain(|_, count| Arc::strong_count(count) > 1);
        let all: usize = open.values().map(|count| Arc::strong_count(count) - 1).sum();
        let permit = Arc::clone(open.entry(from.ip()).or_default());
        let is_admitted = all < MAX_CONNECTIONS && Arc::strong_count(&permit) - 1 <= MAX_CONNECTIONS_PER_PEER;
        // Close a connection that exceeds the limits right away. If it were closed in its task, it would count against
        // the limits until the task runs.
        let admitted = is_admitted.then_some((stream, permit));
        let (acceptor, shared) = (acceptor.clone(), Arc::clone(shared));
        async move {
            let Some((stream, _permit)) = admitted else { return };
            let _ = rustix::net::sockopt::set_tcp_user_timeout(&stream, STALLED_MS);
            connection(stream, from.ip(), &acceptor, shared).await;
        }
    };
    accept_loop(listener, usize::MAX, handle).await;
}

async fn connection(stream: TcpStream, from: IpAddr, acceptor: &TlsAcceptor, shared: Arc<Shared>) {
    let mut first = [0];
    if !matches!(timeout(HEADER_TIMEOUT, stream.peek(&mut first)).await, Ok(Ok(1))) {
        return;
    }
    let Ok(own) = stream.local_addr() else { return };
    let caller = Peer { from, local: own, is_tls: first[0] == TLS };
    if caller.is_tls {
        if let Ok(Ok(stream)) = timeout(HEADER_TIMEOUT, acceptor.accept(stream)).await {
            serve_http(stream, caller, shared).await;
        }
    } else {
        serve_http(stream, caller, shared).await;
    }
}

/// The client of a connection.
#[derive(Debug, Clone, Copy)]
struct Peer {
    from: IpAddr,
    /// The local address that the client connected to.
    local: SocketAddr,
    is_tls: bool,
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    caller: Peer,
    shared: Arc<Shared>,
) {
    let limits = Limits { header_timeout: HEADER_TIMEOUT, ..Limits::default() };
    let handler = move |request| {
        let shared = Arc::clone(&shared);
        async move { shared.handle(request, caller).await }
    };
    serve_connection(stream, limits, handler).await;
}

/// A request path that the server recognises.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// `/boot.ipxe`: the entry script for all machines.
    Entry,
    /// `/machine/MAC`: one machine's script.
    Machine(MacAddress),
    /// `/ipxe.efi`: iPXE for UEFI HTTP boot.
    Ipxe,
    /// `/kernel`: the first machine's kernel, for handwritten scripts. During an update it may not match an initrd.
    FirstKernel,
    /// `/kernel/MAC/TOKEN`
    Kernel(MacAddress, String),
    /// `/initrd/MAC/TOKEN`: the image without its overlays, and the machine's ticket.
    Initrd(MacAddress, String),
    /// `/claim`
    Claim,
    /// `/overlay/MAC/INDEX`
    Overlay(MacAddress, usize),
}

impl Route {
    /// Parses a method and path. Returns `None` for unknown routes.
    pub fn parse(method: &str, path: &str) -> Option<Self> {
        // iPXE writes MAC addresses in paths with hyphens.
        let mac = |text: &str| text.replace('-', ":").parse().ok();
        let parts: Vec<&str> = path.strip_prefix('/')?.split('/').collect();
        match (method, &parts[..]) {
            ("POST", ["claim"]) => Some(Self::Claim),
            ("GET", ["overlay", address, index]) => Some(Self::Overlay(mac(address)?, index.parse().ok()?)),
            ("GET" | "HEAD", ["boot.ipxe"]) => Some(Self::Entry),
            ("GET" | "HEAD", ["machine", address]) => Some(Self::Machine(mac(address)?)),
            ("GET" | "HEAD", [tftp::FOR_UEFI]) => Some(Self::Ipxe),
            ("GET" | "HEAD", ["kernel"]) => Some(Self::FirstKernel),
            ("GET" | "HEAD", ["kernel", address, token]) => {
                Some(Self::Kernel(mac(address)?, (*token).to_owned()))
            }
            ("GET" | "HEAD", ["initrd", address, token]) => {
                Some(Self::Initrd(mac(address)?, (*token).to_owned()))
            }
            _ => None,
        }
    }
}

type Body = UnsyncBoxBody<Bytes, io::Error>;

impl Shared {
    async fn handle(&self, request: Request<Incoming>, caller: Peer) -> Response<Body> {
        let refused = |status| text(status, String::new());
        let route = Route::parse(request.method().as_str(), request.uri().path());
        match route {
            // Specs contain keys, and overlays may, so both are only sent over TLS.
            Some(Route::Claim) if caller.is_tls => self.claim(request, caller).await,
            Some(Route::Overlay(mac, index)) if caller.is_tls => self.overlay(&request, mac, index, caller),
            Some(Route::Entry) => text(StatusCode::OK, ENTRY_SCRIPT.to_owned()),
            Some(Route::Machine(mac)) => self.script(mac),
            Some(Route::Ipxe) => match &self.ipxe {
                Some(ipxe) => {
                    let mut response = send(vec![ipxe.clone()], request.method());
                    response
                        .headers_mut()
                        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/efi"));
                    response
                }
                None => refused(StatusCode::NOT_FOUND),
            },
            Some(Route::FirstKernel) => match lock(&self.inventory).machines().next() {
                Some(machine) => send(machine.image.kernel.to_vec(), request.method()),
                None => refused(StatusCode::NOT_FOUND),
            },
            Some(Route::Kernel(mac, token)) => match lock(&self.inventory).image(mac, &token, Instant::now())
            {
                Some(image) => send(image.kernel.to_vec(), request.method()),
                None => refused(StatusCode::NOT_FOUND),
            },
            Some(Route::Initrd(mac, token)) => {
                let server =
                    SocketAddr::new(requested_host(&request).unwrap_or(caller.local.ip()), self.port);
                let image = lock(&self.inventory).image(mac, &token, Instant::now());
                match image.zip(self.ticket(mac, &token, server)) {
                    Some((image, ticket)) => {
                        let mut parts = image.initrd.to_vec();
                        parts.push(Part::Bytes(ticket.into()));
                        send(parts, request.method())
                    }
                    None => refused(StatusCode::NOT_FOUND),
                }
            }
            _ => refused(StatusCode::NOT_FOUND),
        }
    }

    fn script(&self, mac: MacAddress) -> Response<Body> {
        let mut inventory = lock(&self.inventory);
        let known = inventory
            .machine(mac)
            .map(|machine| (machine.node.clone(), inventory.arguments(machine, &self.arguments)));
        let Some((node, arguments)) = known else {
            drop(inventory);
            (self.emit)(Event::UnknownMachine { mac });
            return match self.is_strict {
                true => text(StatusCode::NOT_FOUND, String::new()),
                false => text(StatusCode::OK, retry_script(mac)),
            };
        };
        let Ok(token) = token() else { return text(StatusCode::INTERNAL_SERVER_ERROR, String::new()) };
        inventory.issue(mac, &token, Instant::now());
        drop(inventory);
        (self.emit)(Event::Booting { mac, node });
        let path = |file| format!("/{file}/{}/{token}", mac.to_string().replace(':', "-"));
        text(StatusCode::OK, pxe::script(&path("kernel"), &path("initrd"), &arguments))
    }

    /// Builds a cpio archive that contains a machine's ticket. The archive is appended to the machine's initrd.
    fn ticket(&self, mac: MacAddress, token: &str, server: SocketAddr) -> Option<Vec<u8>> {
        let inventory = lock(&self.inventory);
        let spec = inventory.ticket(mac, token, Instant::now())?;
        let node = inventory.machine(mac)?.node.clone();
        let overlays = inventory.image(mac, token, Instant::now())?.overlays.len();
        drop(inventory);
        let time_s = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs();
        let ticket = Ticket {
            server,
            ca_pem: self.ca_pem.clone(),
            time_s,
            mac,
            spec,
            token: token.to_owned(),
            overlays,
        };
        (self.emit)(Event::Loading { mac, node });
        Some(initrd_part(vec![(
            Ticket::FILE.to_owned(),
            stead_core::format::encode(&ticket).ok()?.to_string().into_bytes(),
        )]))
    }

    fn overlay(
        &self,
        request: &Request<Incoming>,
        mac: MacAddress,
        index: usize,
        caller: Peer,
    ) -> Response<Body> {
        let overlay = lock(&self.inventory).overlay(mac, index, &proofs(request.headers()));
        match overlay {
            Ok(overlay) => send(vec![overlay], request.method()),
            Err(refusal) => {
                (self.emit)(Event::Refused { mac, from: caller.from, reason: refusal.to_string() });
                text(StatusCode::FORBIDDEN, refusal.to_string())
            }
        }
    }

    async fn claim(&self, request: Request<Incoming>, caller: Peer) -> Response<Body> {
        let (head, body) = request.into_parts();
        let secret = head.headers.get(Ticket::RETRY_HEADER).and_then(|value| value.to_str().ok());
        let bytes = match timeout(HEADER_TIMEOUT, Limited::new(body, MAX_CLAIM_BYTES).collect()).await {
            Ok(Ok(collected)) => collected.to_bytes(),
            Ok(Err(e)) if e.is::<LengthLimitError>() => {
                return text(StatusCode::PAYLOAD_TOO_LARGE, String::new());
            }
            _ => return text(StatusCode::REQUEST_TIMEOUT, String::new()),
        };
        let Ok(claim) = serde_json::from_slice::<Claim>(&bytes) else {
            return text(StatusCode::BAD_REQUEST, String::new());
        };
        let (mac, from) = (claim.mac, caller.from);
        let given = lock(&self.inventory).claim(&claim, secret, &proofs(&head.headers), Instant::now());
        match given {
            Ok(Ok(machine)) => {
                (self.emit)(Event::Claimed { mac, node: machine.node, to: from });
                text(StatusCode::OK, machine.spec)
            }
            Ok(Err(refusal)) => {
                (self.emit)(Event::Refused { mac, from, reason: refusal.to_string() });
                text(StatusCode::FORBIDDEN, refusal.to_string())
            }
            Err(e) => {
                (self.emit)(Event::Refused { mac, from, reason: stead_os::chain(&e) });
                text(StatusCode::INTERNAL_SERVER_ERROR, "the server cannot record the delivery".to_owned())
            }
        }
    }
}

fn proofs(headers: &HeaderMap) -> Vec<&str> {
    headers.get_all(Ticket::PROOF_HEADER).iter().filter_map(|value| value.to_str().ok()).collect()
}

/// Returns the address in the request's Host header. It can differ from the local address behind NAT or port
/// forwarding.
fn requested_host(request: &Request<Incoming>) -> Option<IpAddr> {
    let host = request.headers().get(header::HOST)?.to_str().ok()?;
    host.parse::<SocketAddr>().map(|address| address.ip()).or_else(|_| host.parse()).ok()
}

/// The entry script, which chains to the machine's own script.
const ENTRY_SCRIPT: &str = "#!ipxe\nchain --replace /machine/${mac:hexhyp}\n";

/// Returns the script for an unknown machine, which retries until the machine is added.
fn retry_script(mac: MacAddress) -> String {
    format!(
        "#!ipxe\necho stead: unknown machine {mac}, waiting\nsleep {RETRY_SECONDS}\nchain --replace /machine/{}\n",
        mac.to_string().replace(':', "-")
    )
}

/// Returns 32 random bytes as hex.
fn token() -> io::Result<String> {
    Ok(stead_os::hex(&stead_os::random::<32>()?))
}

fn text(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Full::from(text).map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

/// Streams the parts in order, with a Content-Length so that the client can detect truncation.
fn send(parts: Vec<Part>, method: &Method) -> Response<Body> {
    let size: u64 = parts.iter().map(Part::size).sum();
    let body = if method == Method::HEAD {
        Full::default().map_err(|never| match never {}).boxed_unsync()
    } else {
        let (pieces, receiver) = mpsc::channel(2);
        // Disk reads can block, so use a thread. It exits when the connection closes.
        tokio::task::spawn_blocking(move || read(&parts, &pieces));
        StreamBody::new(Pieces(receiver)).boxed_unsync()
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(size));
    response
}

type Sent = io::Result<Frame<Bytes>>;

fn read(parts: &[Part], pieces: &mpsc::Sender<Sent>) {
    let send = |piece: io::Result<Bytes>| pieces.blocking_send(piece.map(Frame::data)).is_ok();
    for part in parts {
        match part {
            Part::Bytes(bytes) => {
                if !send(Ok(bytes.clone())) {
                    return;
                }
            }
            Part::File(file, size) => {
                let mut at = 0;
                while at < *size {
                    let length = CHUNK_BYTES.min(usize::try_from(size - at).unwrap_or(CHUNK_BYTES));
                    let mut piece = vec![0; length];
                    let done = file.read_exact_at(&mut piece, at).map(|()| piece.into());
                    let failed = done.is_err();
                    if !send(done) || failed {
                        return;
                    }
                    at += length as u64;
                }
            }
        }
    }
}

/// Adapts the reader thread's channel to a `Stream`.
struct Pieces(mpsc::Receiver<Sent>);

impl futures_util::Stream for Pieces {
    type Item = Sent;
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Sent>> {
        self.0.poll_recv(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_match_the_scripts() {
        let mac = MacAddress([0x52, 0x54, 0, 0, 0, 1]);
        for (method, path, route) in [
            ("GET", "/boot.ipxe", Some(Route::Entry)),
            ("GET", "/machine/52-54-00-00-00-01", Some(Route::Machine(mac))),
            ("HEAD", "/kernel", Some(Route::FirstKernel)),
            (
                "HEAD",
                "/kernel/52-54-00-00-00-01/ab",
                Some(Route::Kernel("52:54:00:00:00:01".parse().unwrap(), "ab".into())),
            ),
            ("GET", "/initrd/52-54-00-00-00-01/ab", Some(Route::Initrd(mac, "ab".into()))),
            ("POST", "/claim", Some(Route::Claim)),
            ("GET", "/overlay/52:54:00:00:00:01/1", Some(Route::Overlay(mac, 1))),
            ("GET", "/claim", None),
            ("GET", "/machine/x", None),
            ("GET", "/../etc/passwd", None),
            ("GET", "kernel", None),
        ] {
            assert_eq!(Route::parse(method, path), route, "{method} {path}");
        }
        // The path in the generated script must be a valid route.
        let script = pxe::script("/kernel", "/initrd/52-54-00-00-00-01/ab", "");
        let initrd = script.lines().find_map(|line| line.strip_prefix("initrd --name initrd ")).unwrap();
        assert!(Route::parse("GET", initrd).is_some());
    }

    #[test]
    fn tokens_differ() {
        let (a, b) = (token().unwrap(), token().unwrap());
        assert!(a.len() == 64 && a != b);
    }
}
