//! A TCP proxy for connections that neither NAT rules nor passt can forward.

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};
use std::{
    io,
    net::{Ipv6Addr, SocketAddr},
};
use stead_http::{
    proxy::{OnFailure, forward},
    server::accept_loop,
};
use tokio::net::{TcpListener, TcpStream};

const BACKLOG: i32 = 128;
/// The limit on concurrent connections; further clients wait. Each connection uses two file descriptors, so half of the
/// usual limit of 1024 stays free.
const CONNECTIONS: usize = 256;

/// Proxies connections on `port` in this network namespace to `target`. Runs forever. With `only_v6`, the IPv4 port is
/// left to another process.
///
/// # Errors
/// Fails if the port is in use, or if `only_v6` is set and the kernel has no IPv6.
pub async fn relay(port: u16, only_v6: bool, target: SocketAddr) -> io::Result<()> {
    let listener = TcpListener::from_std(open(port, only_v6)?)?;
    match accept_loop(&listener, CONNECTIONS, |client, _| proxy(client, target)).await {}
}

/// Proxies one connection and always closes the client's side cleanly, even if the server resets.
///
/// An engine resets a connection if it closes it with unread data. Passing that reset on to the client would end all
/// connections of a `kubectl port-forward` (kubernetes/kubernetes#111825).
async fn proxy(client: TcpStream, target: SocketAddr) {
    forward(client, TcpStream::connect(target).await, OnFailure::CloseGracefully).await;
}

/// Opens a non-blocking listener on all addresses: IPv6 only with `only_v6`, otherwise every family that the kernel
/// supports.
///
/// # Errors
/// Fails if the port is in use, or if `only_v6` is set and the kernel has no IPv6.
pub fn open(port: u16, only_v6: bool) -> io::Result<std::net::TcpListener> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = match socket_with(AddressFamily::INET6, SocketType::STREAM, flags, None) {
        // The kernel was booted with `ipv6.disable=1`.
        Err(rustix::io::Errno::AFNOSUPPORT) if !only_v6 => {
            let listener = std::net::TcpListener::bind((std::net::Ipv4Addr::UNSPECIFIED, port))?;
            return listener.set_nonblocking(true).map(|()| listener);
        }
        socket => socket?,
    };
    sockopt::set_ipv6_v6only(&socket, only_v6)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port))?;
    listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{net::Ipv4Addr, time::Duration};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        time::sleep,
    };

    #[tokio::test]
    async fn a_reset_is_not_passed_on() {
        let listen = async || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (front, server) = (listen().await, listen().await);
        let mut client = TcpStream::connect(front.local_addr().unwrap()).await.unwrap();
        let carried = tokio::spawn(proxy(front.accept().await.unwrap().0, server.local_addr().unwrap()));
        client.write_all(b"never read").await.unwrap();
        let (served, _) = server.accept().await.unwrap();
        served.peek(&mut [0]).await.unwrap();
        drop(served);
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        client.write_all(b"last words").await.unwrap();
        client.shutdown().await.unwrap();
        carried.await.unwrap();
        assert!(client.take_error().unwrap().is_none());
    }

    #[tokio::test]
    async fn ipv6_clients_reach_an_ipv4_server() {
        let own = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let target = own.local_addr().unwrap();
        tokio::spawn(relay(target.port(), true, target));
        tokio::spawn(async move {
            while let Ok((mut connection, _)) = own.accept().await {
                connection.write_all(b"here").await.unwrap();
            }
        });
        for address in [target.ip(), Ipv6Addr::LOCALHOST.into()] {
            let mut connection = loop {
                match TcpStream::connect((address, target.port())).await {
                    Ok(connection) => break connection,
                    // The proxy is not listening yet.
                    Err(_) => sleep(Duration::from_millis(5)).await,
                }
            };
            let mut received = String::new();
            connection.read_to_string(&mut received).await.unwrap();
            assert_eq!(received, "here");
        }
    }
}
