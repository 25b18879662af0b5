//! A TCP load balancer that exposes the API server on a loopback port of every node.
//!
//! It forwards each connection to a reachable control plane. When one fails, kubelets only need to reconnect, and the
//! cluster needs no virtual IP.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    time::{sleep, timeout},
};

/// Timeout for connecting to one control plane. On a LAN this takes a millisecond.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Listens on a loopback port.
pub async fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await
}

/// Forwards connections forever. `targets` lists the control planes in order of preference.
pub async fn serve(listener: TcpListener, targets: watch::Receiver<Vec<SocketAddr>>) {
    // Try the last reachable target first, so that a dead one costs only one timeout.
    let (found, last) = watch::channel(None::<SocketAddr>);
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                let order = order(&targets.borrow(), *last.borrow());
                let found = found.clone();
                tokio::spawn(async move {
                    if let Some((server, target)) = connect(&order).await {
                        found.send_if_modified(|l| l.replace(target) != Some(target));
                        forward(client, server).await;
                    } else {
                        // Reset the connection, because a normal close would look like an empty response.
                        let _ = client.set_zero_linger();
                    }
                });
            }
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Orders the targets: this node's own control plane, then the last reachable one, then the rest.
fn order(targets: &[SocketAddr], last: Option<SocketAddr>) -> Vec<SocketAddr> {
    let local = |t: &&SocketAddr| t.ip().is_loopback();
    let rest = |t: &&SocketAddr| !t.ip().is_loopback() && Some(**t) != last;
    let known = last.filter(|l| !l.ip().is_loopback() && targets.contains(l));
    targets.iter().filter(local).copied().chain(known).chain(targets.iter().filter(rest).copied()).collect()
}

async fn connect(order: &[SocketAddr]) -> Option<(TcpStream, SocketAddr)> {
    for target in order {
        if let Ok(Ok(server)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await {
            return Some((server, *target));
        }
    }
    None
}

async fn forward(mut client: TcpStream, mut server: TcpStream) {
    use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl};
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    // A control plane that loses power does not close its connections.
    let _ = set_socket_keepalive(&server, true)
        .and_then(|()| set_tcp_keepidle(&server, Duration::from_secs(5)))
        .and_then(|()| set_tcp_keepintvl(&server, Duration::from_secs(2)))
        .and_then(|()| set_tcp_keepcnt(&server, 3));
    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[test]
    fn local_control_plane_comes_first_then_the_last_reachable() {
        let [own, a, b]: [SocketAddr; 3] =
            ["127.0.0.1:6443", "10.0.0.2:6443", "10.0.0.3:6443"].map(|t| t.parse().unwrap());
        assert_eq!(order(&[a, b], None), [a, b]);
        assert_eq!(order(&[a, b], Some(b)), [b, a]);
        assert_eq!(order(&[own, a, b], Some(b)), [own, b, a]);
        assert_eq!(order(&[own, a], Some(b)), [own, a], "b is no longer a control plane");
    }

    #[tokio::test]
    async fn connections_go_to_a_reachable_target() {
        let dead = {
            let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
            closed.local_addr().unwrap()
        };
        let live = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (targets, seen) = watch::channel(vec![dead, live.local_addr().unwrap()]);
        let listener = listen(0).await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(serve(listener, seen));
        let mut client = TcpStream::connect(address).await.unwrap();
        let (mut server, _) = live.accept().await.unwrap();
        server.write_all(b"hello").await.unwrap();
        let mut text = [0; 5];
        client.read_exact(&mut text).await.unwrap();
        assert_eq!(&text, b"hello");
        targets.send_replace(vec![dead]);
        let mut client = TcpStream::connect(address).await.unwrap();
        assert!(client.read(&mut text).await.is_err(), "the connection is reset, not closed normally");
        serving.abort();
    }
}
