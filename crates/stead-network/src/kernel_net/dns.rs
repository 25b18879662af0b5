//! Proxies the machine's DNS queries to the pod's resolver.
//!
//! NAT alone cannot reach every resolver: Docker's is on a loopback address, and the machine has no IPv6 egress.

use crate::passt;
use std::{
    convert::Infallible,
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use stead_http::{
    proxy::{OnFailure, forward},
    server::accept_loop,
};
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinSet,
    time::timeout,
};

/// The proxy's port on the machine's gateway. Port 53 would require CAP_NET_BIND_SERVICE.
pub(super) const PROXY_PORT: u16 = 8053;
const DNS_PORT: u16 = 53;
/// The limit on pending queries, for UDP and TCP separately. Further queries wait.
const MAX_PENDING: usize = 256;
/// The largest UDP message that clients offer to accept in practice (RFC 6891, section 6.2.5).
const MAX_MESSAGE_BYTES: usize = 4096;
/// Matches the default in resolv.conf(5). The client retries after that.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the machine's DNS queries over UDP and TCP. Call it once the egress tap exists. Runs forever.
///
/// # Errors
/// Fails if the port is in use.
pub async fn proxy_dns() -> io::Result<()> {
    let listen = (passt::GATEWAY, PROXY_PORT);
    let (udp, tcp) = (UdpSocket::bind(listen).await?, TcpListener::bind(listen).await?);
    let resolver = first_resolver(&fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    let connect = |client, _| async move {
        forward(client, TcpStream::connect(resolver).await, OnFailure::Reset).await;
    };
    tokio::select! {
        never = serve_udp(udp, resolver) => match never {},
        never = accept_loop(&tcp, MAX_PENDING, connect) => match never {},
    }
}

/// Returns the first server in a resolv.conf(5) file. As that page specifies, the default is the local host.
fn first_resolver(text: &str) -> SocketAddr {
    let address = text
        .lines()
        .find_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok());
    SocketAddr::new(address.unwrap_or(Ipv4Addr::LOCALHOST.into()), DNS_PORT)
}

async fn serve_udp(socket: UdpSocket, resolver: SocketAddr) -> Infallible {
    let (socket, mut pending) = (Arc::new(socket), JoinSet::new());
    let mut buffer = [0; MAX_MESSAGE_BYTES];
    loop {
        tokio::select! {
            received = socket.recv_from(&mut buffer), if pending.len() < MAX_PENDING => {
                let Ok((length, client)) = received else { continue };
                let (socket, query) = (Arc::clone(&socket), buffer[..length].to_vec());
                pending.spawn(async move {
                    if let Ok(Ok(response)) = timeout(QUERY_TIMEOUT, exchange(&query, resolver)).await {
                        let _ = socket.send_to(&response, client).await;
                    }
                });
            }
            Some(_) = pending.join_next() => {}
        }
    }
}

/// Sends one query from a new socket, so that the response cannot be confused with that of another query.
async fn exchange(query: &[u8], resolver: SocketAddr) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if resolver.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(resolver).await?;
    socket.send(query).await?;
    let mut response = vec![0; MAX_MESSAGE_BYTES];
    let length = socket.recv(&mut response).await?;
    response.truncate(length);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_valid_nameserver_is_used() {
        for (text, expected) in [
            ("search a\nnameserver 127.0.0.11\nnameserver 10.0.0.1\n", "127.0.0.11:53"),
            ("#nameserver 10.0.0.1\nnameserver x\nnameserver\tfd00::a # cluster\n", "[fd00::a]:53"),
            ("", "127.0.0.1:53"),
        ] {
            assert_eq!(first_resolver(text).to_string(), expected);
        }
    }

    #[tokio::test]
    async fn responses_reach_their_clients_in_any_order() {
        let bind = async || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (proxy, resolver, clients) = (bind().await, bind().await, [bind().await, bind().await]);
        let address = proxy.local_addr().unwrap();
        tokio::spawn(serve_udp(proxy, resolver.local_addr().unwrap()));
        let (mut queries, mut buffer) = (Vec::new(), [0]);
        for (id, client) in (0..).zip(&clients) {
            client.send_to(&[id], address).await.unwrap();
            let (_, from) = resolver.recv_from(&mut buffer).await.unwrap();
            queries.push((buffer[0], from));
        }
        for (id, from) in queries.into_iter().rev() {
            resolver.send_to(&[id + 10], from).await.unwrap();
            clients[usize::from(id)].recv(&mut buffer).await.unwrap();
            assert_eq!(buffer, [id + 10]);
        }
    }
}
