//! The agent API server. `stead_spec::agent` documents the routes.
//!
//! This module accepts connections, enforces limits and handles requests. Node state belongs to [`Handle`], engine
//! operations to [`Engine`], and child processes to the reaper. All connections share one thread. Blocking disk I/O
//! runs elsewhere: log reads on the runtime's blocking pool, file transfers on dedicated threads.

mod addresses;
mod exec;
mod files;
mod handlers;
mod logs;
mod process;
mod response;
mod route;
#[cfg(test)]
mod tests;

pub use route::{Route, RouteError, route};

use stead_init::{
    clock,
    engine::Engine,
    handle::{HaltDelay, Handle},
    vsock,
};

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, OnceLock},
    time::Duration,
};
use stead_agent::{Identity, tls::READ_BUFFER_BYTES};
use stead_http::{
    limiter::{HandshakeLimiter, Permit},
    proxy::{close_gracefully, set_keepalive},
    server::{Limits, accept_loop, serve_connection},
};
use stead_spec::node::AgentSpec;
use tokio::{
    io::{AsyncRead, AsyncWrite, BufReader},
    net::TcpListener,
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

/// Maximum number of connections that are served. Each uses up to about 110 KiB for short requests. Further clients wait.
const MAX_CONNECTIONS: usize = 64;
/// Maximum number of unauthenticated connections. Any peer can keep such a connection open for up to
/// [`HANDSHAKE_TIMEOUT`].
const MAX_HANDSHAKES: usize = 128;
/// Timeout for the TLS handshake, which takes about 100 ms on an emulated node.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a rejected client to close its connection.
const LINGER: Duration = Duration::from_secs(1);
/// Encrypted bytes buffered per connection for a slow client: two TLS records.
const TLS_BUFFER: usize = 32 * 1024;
const LIMITS: Limits = Limits {
    header_timeout: Duration::from_secs(60),
    // Stead's client sends five headers.
    max_headers: 32,
    // Fits a percent-encoded path of 4096 bytes plus the headers.
    max_header_bytes: 16 * 1024,
    max_buffer_bytes: 64 * 1024,
    keep_alive: true,
};
/// Delay between bind attempts. The address may be assigned late, for example by DHCP.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Idle time before TCP keepalive probes start. A dead client is detected after five probes.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Binds the agent API's address, waiting for it to be assigned if necessary.
pub(crate) async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let mut address = address;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return Ok(listener),
            Err(e) if e.kind() == io::ErrorKind::AddrNotAvailable => sleep(RETRY_INTERVAL).await,
            // The kernel has no IPv6 support.
            Err(e)
                if e.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error())
                    && address.is_ipv6()
                    && address.ip().is_unspecified() =>
            {
                address = (Ipv4Addr::UNSPECIFIED, address.port()).into();
            }
            Err(e) => return Err(io::Error::new(e.kind(), format!("cannot listen on {address}: {e}"))),
        }
    }
}

/// The agent API, which can be served on several listeners at once.
#[derive(Clone)]
pub(crate) struct Server {
    handle: Handle,
    api: Arc<handlers::Api>,
    connections: Arc<Semaphore>,
}

impl Server {
    /// Fails if the certificates are invalid. `spec.listen` is ignored.
    pub(crate) fn new(spec: &AgentSpec, handle: Handle, engine: Option<Arc<dyn Engine>>) -> io::Result<Self> {
        handle.certificate().start(Identity::from(spec)).map_err(io::Error::other)?;
        Ok(Self {
            api: Arc::new(handlers::Api::new(handle.clone(), engine)),
            connections: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            handle,
        })
    }

    /// Serves TCP connections. Runs forever.
    pub(crate) async fn serve_tcp(self, listener: TcpListener) {
        let mut handshakes = HandshakeLimiter::new(MAX_HANDSHAKES);
        let serving = accept_loop(&listener, usize::MAX, |stream, from| {
            let _ = stream.set_nodelay(true);
            let _ = set_keepalive(&stream, KEEPALIVE, Duration::from_secs(10), 5);
            // Let a rejected client read the TLS alert.
            self.clone().serve(stream, handshakes.admit(from.ip()), |stream| close_gracefully(stream, LINGER))
        });
        match serving.await {}
    }

    /// Serves vsock connections from the host. Runs forever.
    pub(crate) async fn serve_vsock(self, listener: vsock::Listener) {
        let mut handshakes = HandshakeLimiter::new(MAX_HANDSHAKES);
        loop {
            let stream = listener.accept().await;
            // All connections have the same origin.
            let permit = handshakes.admit(IpAddr::from(Ipv4Addr::LOCALHOST));
            tokio::spawn(self.clone().serve(stream, permit, |_| async {}));
        }
    }

    /// Authenticates one client and answers its requests. `reject` closes a connection whose handshake has failed.
    async fn serve<S, F>(self, stream: S, permit: Permit, reject: impl FnOnce(S) -> F)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        F: Future<Output = ()>,
    {
        let Self { handle, api, connections } = self;
        let Some(acceptor) = handle.certificate().config().map(TlsAcceptor::from) else { return };
        clock::check(&handle);
        let accepted = acceptor.accept(BufReader::with_capacity(READ_BUFFER_BYTES, stream)).into_fallible();
        let handshake = async {
            match timeout(HANDSHAKE_TIMEOUT, accepted).await.ok()? {
                Ok(stream) => Some(stream),
                Err((_, rejected)) => {
                    reject(rejected.into_inner()).await;
                    None
                }
            }
        };
        let Some(mut stream) = permit.run(handshake).await.flatten() else { return };
        stream.get_mut().1.set_buffer_limit(Some(TLS_BUFFER));
        let Ok(_connected) = connections.acquire_owned().await else { return };
        // Kept until the connection closes, which shows that the client has received the response.
        let halt_delay = OnceLock::new();
        serve_connection(stream, LIMITS, |request| async {
            let mut response = api.respond(request).await;
            if let Some(delay) = response.extensions_mut().remove::<HaltDelay>() {
                let _ = halt_delay.set(delay);
            }
            response
        })
        .await;
    }
}
