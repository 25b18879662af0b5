//! The accept loop for TCP listeners, and an HTTP/1.1 server for one connection.

use hyper::{
    Request, Response,
    body::{Body, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::{convert::Infallible, error::Error, net::SocketAddr, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections forever and runs `handle` for each in a task. Dropping the future cancels those tasks.
///
/// When `max_connections` tasks are running, new clients wait in the kernel's backlog. If untrusted clients can reach
/// the listener, pass `usize::MAX` and use a [`HandshakeLimiter`](crate::limiter::HandshakeLimiter) instead, so that
/// idle connections cannot lock out other clients.
pub async fn accept_loop<F>(
    listener: &TcpListener,
    max_connections: usize,
    mut handle: impl FnMut(TcpStream, SocketAddr) -> F,
) -> Infallible
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if tasks.len() < max_connections => match accepted {
                Ok((stream, peer)) => drop(tasks.spawn(handle(stream, peer))),
                // The process is out of file descriptors, or the client has gone. Both are temporary.
                Err(error) => {
                    tracing::debug!("cannot accept a connection: {error}");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = tasks.join_next() => {}
        }
    }
}

/// Limits for one client connection.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Time allowed for receiving the headers of a request. Idle connections are also closed after this time.
    pub header_timeout: Duration,
    pub max_headers: usize,
    pub max_header_bytes: usize,
    /// Size of the read buffer. Must be at least 8 KiB.
    pub max_buffer_bytes: usize,
    /// Whether a connection may carry more than one request.
    pub keep_alive: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            header_timeout: Duration::from_secs(30),
            max_headers: 100,
            max_header_bytes: 64 << 10,
            max_buffer_bytes: 400 << 10,
            keep_alive: true,
        }
    }
}

/// Answers requests on `stream` until it closes, fails or is upgraded. Errors affect only this client and are logged.
pub async fn serve_connection<B, F>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    limits: Limits,
    handler: impl Fn(Request<Incoming>) -> F,
) where
    F: Future<Output = Response<B>>,
    B: Body<Error: Into<Box<dyn Error + Send + Sync>>> + 'static,
{
    let service = service_fn(move |request| {
        let response = handler(request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_headers(limits.max_headers)
        .max_header_size(limits.max_header_bytes)
        .max_buf_size(limits.max_buffer_bytes)
        .keep_alive(limits.keep_alive)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await;
    if let Err(error) = served {
        tracing::trace!("a client connection failed: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_waiting_client_is_served_when_a_slot_is_free() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let greet = |mut stream: TcpStream, _| async move {
                stream.write_u8(7).await.unwrap();
                let _ = stream.read_u8().await;
            };
            accept_loop(&listener, 1, greet).await
        });
        let mut first = TcpStream::connect(address).await.unwrap();
        let mut second = TcpStream::connect(address).await.unwrap();
        assert_eq!(first.read_u8().await.unwrap(), 7);
        assert!(second.try_read(&mut [0]).is_err(), "the second client was served too early");
        drop(first);
        assert_eq!(second.read_u8().await.unwrap(), 7);
        server.abort();
        assert!(second.read_u8().await.is_err(), "connections end with the loop");
    }
}
