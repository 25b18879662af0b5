//! The agent API server. `stead_model::agent` documents the routes.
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
pub mod route;
#[cfg(test)]
mod tests;

pub use route::{Route, RouteError, route};

use crate::{engine::Engine, handle::Handle, init::clock};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use stead_agent::{Identity, tls};
use stead_http::limiter::HandshakeLimiter;
use stead_model::node::AgentSpec;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

/// Maximum number of authenticated connections. Each uses up to about 50 KiB for short requests.
const MAX_CONNECTIONS: usize = 64;
/// Maximum number of unauthenticated connections. Any peer can hold one for up to [`HANDSHAKE_TIMEOUT`].
const MAX_HANDSHAKES: usize = 32;
/// Timeout for the TLS handshake, which takes about 100 ms on an emulated node.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a rejected client to close its connection.
const LINGER: Duration = Duration::from_secs(1);
/// Encrypted bytes buffered per connection for a slow client: two TLS records.
const TLS_BUFFER: usize = 32 * 1024;
/// Timeout for request headers, which also serves as the idle timeout.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of headers per request. Stead's client sends five.
const MAX_HEADERS: usize = 32;
/// Maximum size of a request head, in bytes. It fits a percent-encoded path of 4096 bytes plus the headers.
const MAX_HEAD: usize = 16 * 1024;
/// Maximum size of a connection's read buffer, in bytes.
const MAX_BUFFER: usize = 64 * 1024;
/// Delay between bind attempts. The address may be assigned late, for example by DHCP.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Idle time before TCP keepalive probes start. A dead client is detected after five probes.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Serves the agent API until the future is dropped, including while the node shuts down. Retries binding until the
/// address exists.
///
/// # Errors
/// Fails if the certificates are invalid or the port is in use.
pub async fn serve(spec: AgentSpec, handle: Handle, engine: Option<Arc<dyn Engine>>) -> io::Result<()> {
    let listener = bind(spec.listen).await?;
    serve_on(listener, &spec, handle, engine).await
}

/// Binds the agent API's address, waiting for it to be assigned if necessary.
pub async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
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

/// Serves the agent API on `listener`, ignoring `spec.listen`. Fails if the certificates are invalid.
pub async fn serve_on(
    listener: TcpListener,
    spec: &AgentSpec,
    handle: Handle,
    engine: Option<Arc<dyn Engine>>,
) -> io::Result<()> {
    let config = tls::server_config(&Identity::from(spec)).map_err(io::Error::other)?;
    let acceptor = TlsAcceptor::from(config);
    let api = Arc::new(handlers::Api::new(handle.clone(), engine));
    let mut lobby = HandshakeLimiter::new(MAX_HANDSHAKES);
    let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(_) => {
                // Usually the process is out of file descriptors, or the connection was reset in the backlog. Both are
                // transient.
                sleep(RETRY_INTERVAL).await;
                continue;
            }
        };
        let seat = lobby.admit(from.ip());
        clock::check(&handle);
        let (acceptor, connections, api) = (acceptor.clone(), Arc::clone(&connections), Arc::clone(&api));
        tokio::spawn(async move {
            let _ = set_socket_options(&stream);
            let handshake = async {
                match timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream).into_fallible()).await.ok()? {
                    Ok(stream) => Some(stream),
                    Err((_, rejected)) => {
                        linger(rejected).await;
                        None
                    }
                }
            };
            let Some(mut stream) = seat.run(handshake).await.flatten() else { return };
            stream.get_mut().1.set_buffer_limit(Some(TLS_BUFFER));
            let Ok(_connected) = connections.try_acquire_owned() else { return };
            let service = service_fn(move |request| {
                let api = Arc::clone(&api);
                async move { io::Result::Ok(api.respond(request).await) }
            });
            let _ = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .max_headers(MAX_HEADERS)
                .max_header_size(MAX_HEAD)
                .max_buf_size(MAX_BUFFER)
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades()
                .await;
        });
    }
}

/// Lets a rejected client read the TLS alert. Closing with its request unread would reset the connection.
async fn linger(mut rejected: TcpStream) {
    let _ = timeout(LINGER, async {
        rejected.shutdown().await?;
        tokio::io::copy(&mut rejected, &mut tokio::io::sink()).await
    })
    .await;
}

fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl};
    stream.set_nodelay(true)?;
    set_socket_keepalive(stream, true)?;
    set_tcp_keepidle(stream, KEEPALIVE)?;
    set_tcp_keepintvl(stream, Duration::from_secs(10))?;
    Ok(set_tcp_keepcnt(stream, 5)?)
}
