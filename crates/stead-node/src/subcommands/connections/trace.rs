//! Sends the first packet of a connection so that a capture on the host can recognise it.

use super::client::connect_udp;
use std::{io, net::SocketAddr, time::Duration};
use stead_spec::connections::{Reply, Request, State, TRACE_SEGMENT_SIZE};
use tokio::{net::TcpSocket, time::timeout};

/// Reports the connection when it starts, and again when the destination replies.
pub(super) async fn send(
    request: &Request,
    mark: &str,
    number: u32,
    report: impl Fn(State),
) -> io::Result<()> {
    // This fails with the reason if the node has no route.
    let datagrams = connect_udp(request.to).await?;
    let mut source = datagrams.local_addr()?;
    let limit = Duration::from_micros(request.timeout_us);
    let outcome = if request.udp {
        datagrams.send(format!("{mark}{number}.").as_bytes()).await?;
        report(State::Traced { port: source.port(), reply: Reply::None });
        timeout(limit, async { datagrams.recv(&mut [0]).await.map(drop) }).await
    } else {
        let socket = if source.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket2::SockRef::from(&socket).set_tcp_mss(u32::from(TRACE_SEGMENT_SIZE) + number)?;
        socket.bind(SocketAddr::new(source.ip(), 0))?;
        source = socket.local_addr()?;
        report(State::Traced { port: source.port(), reply: Reply::None });
        timeout(limit, async { socket.connect(request.to).await.map(drop) }).await
    };
    let reply = match outcome {
        Ok(Ok(())) => Reply::Accepted,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Reply::Refused,
        Ok(Err(_)) | Err(_) => return Ok(()),
    };
    report(State::Traced { port: source.port(), reply });
    Ok(())
}
