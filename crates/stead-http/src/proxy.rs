//! Forwards a TCP connection to an upstream server.

use crate::splice;
use rustix::net::sockopt;
use std::{io, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};

/// How long a client may keep sending after a graceful close.
const LINGER: Duration = Duration::from_secs(10);

/// How the client's connection is closed when the upstream connection fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    /// If the upstream is unreachable, the client's connection is reset. The client then reports a refused connection
    /// instead of an empty response.
    Reset,
    /// The client always sees an orderly close. A reset would terminate `kubectl port-forward`, along with all of its
    /// other connections (kubernetes/kubernetes#111825).
    CloseGracefully,
}

/// Copies data in both directions until both are closed. Failures affect only these two peers and are logged.
pub async fn forward(client: TcpStream, upstream: io::Result<TcpStream>, on_failure: OnFailure) {
    let copy = async |client: &mut TcpStream, upstream: TcpStream| {
        let _ = upstream.set_nodelay(true);
        tokio::try_join!(splice::copy(client, &upstream), splice::copy(&upstream, client)).map(drop)
    };
    forward_with(client, upstream, on_failure, copy).await;
}

/// Like [`forward`], for any kind of upstream, such as a TLS stream.
pub async fn forward_stream<S: AsyncRead + AsyncWrite + Unpin>(
    client: TcpStream,
    upstream: io::Result<S>,
    on_failure: OnFailure,
) {
    let copy = async |client: &mut TcpStream, mut upstream: S| {
        tokio::io::copy_bidirectional(client, &mut upstream).await.map(drop)
    };
    forward_with(client, upstream, on_failure, copy).await;
}

async fn forward_with<S>(
    mut client: TcpStream,
    upstream: io::Result<S>,
    on_failure: OnFailure,
    copy: impl AsyncFnOnce(&mut TcpStream, S) -> io::Result<()>,
) {
    let connected = upstream.is_ok();
    let _ = client.set_nodelay(true);
    let Err(error) = async { copy(&mut client, upstream?).await }.await else { return };
    tracing::debug!("a forwarded connection failed: {error}");
    match on_failure {
        OnFailure::Reset if connected => {}
        OnFailure::Reset => drop(client.set_zero_linger()),
        OnFailure::CloseGracefully => close_gracefully(client, LINGER).await,
    }
}

/// Closes a connection without a reset, by discarding its input for up to `linger`.
pub async fn close_gracefully(mut stream: TcpStream, linger: Duration) {
    let drain = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(linger, drain).await;
}

/// Enables TCP keepalive, so that a peer that vanishes without closing the connection is detected.
pub fn set_keepalive(stream: &TcpStream, idle: Duration, interval: Duration, probes: u32) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, idle)?;
    sockopt::set_tcp_keepintvl(stream, interval)?;
    Ok(sockopt::set_tcp_keepcnt(stream, probes)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{io::AsyncReadExt, net::TcpListener};

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn a_half_closed_connection_still_carries_the_response() {
        let ((mut client, accepted), (upstream, mut server)) = (pair().await, pair().await);
        tokio::spawn(forward(accepted, Ok(upstream), OnFailure::Reset));
        client.write_all(b"request").await.unwrap();
        client.shutdown().await.unwrap();
        let mut request = String::new();
        server.read_to_string(&mut request).await.unwrap();
        server.write_u8(7).await.unwrap();
        assert_eq!((request.as_str(), client.read_u8().await.unwrap()), ("request", 7));
    }

    #[tokio::test]
    async fn bulk_data_arrives_whole_around_an_urgent_byte() {
        let ((mut client, accepted), (upstream, mut server)) = (pair().await, pair().await);
        tokio::spawn(forward(accepted, Ok(upstream), OnFailure::Reset));
        let half = Vec::from_iter((0..3_000_000u32).map(|n| (n % 251) as u8));
        let send = async {
            client.write_all(&half).await.unwrap();
            let urgent = || Ok(rustix::net::send(&client, b"!", rustix::net::SendFlags::OOB)?);
            client.async_io(tokio::io::Interest::WRITABLE, urgent).await.unwrap();
            client.write_all(&half).await.unwrap();
            client.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        tokio::join!(send, server.read_to_end(&mut received)).1.unwrap();
        assert!(received == half.repeat(2));
    }

    #[tokio::test]
    async fn an_unreachable_upstream_resets_or_closes_the_client() {
        let reset = Err(io::ErrorKind::ConnectionReset);
        for (on_failure, expected) in [(OnFailure::Reset, reset), (OnFailure::CloseGracefully, Ok(0))] {
            let (mut client, accepted) = pair().await;
            tokio::spawn(forward(accepted, Err(io::ErrorKind::ConnectionRefused.into()), on_failure));
            assert_eq!(client.read(&mut [0]).await.map_err(|error| error.kind()), expected);
        }
    }
}
