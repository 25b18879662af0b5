//! A TCP load balancer that exposes the API server on a loopback port of every node.
//!
//! It forwards each connection to a reachable control plane node. When that node fails, kubelets only need to
//! reconnect, so the cluster needs no virtual IP.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};
use stead_http::{
    proxy::{OnFailure, forward, set_keepalive},
    server::accept_loop,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};

/// Timeout for connecting to one control plane. On a LAN this takes a millisecond.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Listens on a loopback port.
pub async fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await
}

/// Forwards connections forever. `targets` lists the control planes in order of preference.
pub async fn serve(listener: TcpListener, targets: watch::Receiver<Vec<SocketAddr>>) {
    // Start with the most recently reachable target, so that a dead target causes only one timeout.
    let (found, last) = watch::channel(None::<SocketAddr>);
    accept_loop(&listener, usize::MAX, |client, _| {
        let (order, found) = (order(&targets.borrow(), *last.borrow()), found.clone());
        async move {
            let upstream = connect(&order).await.map(|(server, target)| {
                found.send_if_modified(|last| last.replace(target) != Some(target));
                // A control plane that loses power does not close its connections.
                let _ = set_keepalive(&server, Duration::from_secs(5), Duration::from_secs(2), 3);
                server
            });
            forward(
                client,
                upstream.ok_or_else(|| io::ErrorKind::ConnectionRefused.into()),
                OnFailure::Reset,
            )
            .await;
        }
    })
    .await;
}

/// Orders the targets: this node's own control plane first, then the most recently reachable target, then the rest.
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
