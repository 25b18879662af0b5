//! Opens TCP connections to hosts that may be given by name. Every such connection goes through this module.
//!
//! The caller applies the timeout.

use crate::{
    forward_proxy::{Proxies, Server},
    resolve,
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use std::{collections::VecDeque, io, net::SocketAddr, pin::pin, time::Duration};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};

/// How long an attempt may take before the next address is tried as well. curl uses the same value.
const ATTEMPT_DELAY: Duration = Duration::from_millis(200);
/// How long a direct connection may take before the proxy is tried as well.
const PROXY_DELAY: Duration = Duration::from_secs(1);

/// Connects to the first address of `host` that accepts.
///
/// # Errors
/// If any address refuses the connection, the error is that refusal, because it shows that the host is up.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = race(resolve::lookup(host, port).await?, TcpStream::connect).await?;
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Connects to the TLS server at `HOST:PORT` directly if possible, and otherwise through its HTTP proxy.
///
/// This is for servers that are usually on the local network, where the proxy may not reach them. A refusal is final.
///
/// # Errors
/// Returns the error of the direct connection.
pub async fn connect_or_tunnel(address: &str, proxies: &Proxies) -> io::Result<TcpStream> {
    let (host, port) = resolve::split(address)?;
    let server = Server { is_tls: true, host: host.to_ascii_lowercase(), port };
    let mut direct = pin!(connect(host, port));
    let Some(proxy) = proxies.select(&server).ok().flatten().filter(|proxy| !proxy.server.is_tls) else {
        return direct.await;
    };
    let tunnel = async {
        let mut stream = connect(&proxy.server.host, proxy.server.port).await?;
        proxy.tunnel(&mut stream, &server).await.map(|()| stream)
    };
    let mut tunnel = pin!(async {
        tunnel.await.inspect_err(|e| tracing::debug!("{server} through proxy {}: {e}", proxy.server))
    });
    let result = tokio::select! {
        result = &mut direct => result,
        tunnelled = async { sleep(PROXY_DELAY).await; tunnel.as_mut().await } => {
            return if tunnelled.is_ok() { tunnelled } else { direct.await };
        }
    };
    match result {
        Err(error) if !is_refusal(&error) => tunnel.await.map_err(|_| error),
        result => result,
    }
}

fn is_refusal(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
}

/// Starts staggered attempts, and returns the first that succeeds (RFC 8305, section 5).
async fn race<T, F: Future<Output = io::Result<T>>>(
    addresses: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut waiting = interleave(addresses);
    let mut running = FuturesUnordered::new();
    let mut failure = None;
    loop {
        running.extend(waiting.pop_front().map(&attempt));
        let delay = if waiting.is_empty() { Duration::MAX } else { ATTEMPT_DELAY };
        match timeout(delay, running.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) if failure.is_none() || is_refusal(&error) => failure = Some(error),
            Ok(Some(Err(_))) | Err(_) => {}
            Ok(None) => return Err(failure.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into())),
        }
    }
}

/// Alternates between the address families, starting with that of the first address (RFC 8305, section 4).
fn interleave(addresses: Vec<SocketAddr>) -> VecDeque<SocketAddr> {
    let prefers_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, others): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == prefers_v6);
    let mut others = others.into_iter();
    let mut all: VecDeque<_> =
        preferred.into_iter().flat_map(|address| [Some(address), others.next()]).flatten().collect();
    all.extend(others);
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{future::pending, sync::Mutex};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[tokio::test]
    async fn silent_addresses_do_not_hide_a_working_one() {
        let tried = Mutex::new(Vec::new());
        let attempt = |address: SocketAddr| {
            tried.lock().unwrap().push(address.port());
            async move { if address.port() == 4 { Ok(address.port()) } else { pending().await } }
        };
        let all = addresses(&["[fd00::1]:1", "[fd00::2]:2", "10.0.0.3:3", "10.0.0.4:4", "10.0.0.5:5"]);
        assert_eq!(race(all, attempt).await.unwrap(), 4);
        assert_eq!(*tried.lock().unwrap(), [1, 3, 2, 4]);
    }

    #[tokio::test]
    async fn a_refusal_outranks_other_failures() {
        let attempt = |address: SocketAddr| async move {
            Err::<(), _>(io::Error::from(match address.port() {
                2 => io::ErrorKind::ConnectionRefused,
                _ => io::ErrorKind::NetworkUnreachable,
            }))
        };
        let all = addresses(&["10.0.0.1:1", "10.0.0.1:2", "10.0.0.1:3"]);
        assert!(is_refusal(&race(all, attempt).await.unwrap_err()));
    }

    #[tokio::test]
    async fn the_proxy_reaches_what_this_host_cannot() {
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxies = Proxies { https: proxy.local_addr().unwrap().to_string(), ..Proxies::default() };
        // The resolver rejects this name without a query.
        let address = "-lab.invalid:8443";
        let serve = async {
            let (mut client, _) = proxy.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(client.read_u8().await.unwrap());
            }
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n!").await.unwrap();
            String::from_utf8(head).unwrap()
        };
        let (stream, head) = tokio::join!(connect_or_tunnel(address, &proxies), serve);
        assert!(head.starts_with(&format!("CONNECT {address} ")), "{head}");
        assert_eq!(stream.unwrap().read_u8().await.unwrap(), b'!');
        let exempt = Proxies { exceptions: ".invalid".into(), ..proxies };
        assert!(connect_or_tunnel(address, &exempt).await.is_err());
    }
}
