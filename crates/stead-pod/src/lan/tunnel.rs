//! Copies frames between a peer connection and the local switch.
//!
//! Both sides use the same length-prefixed format, so bytes are copied in bulk without reframing. If the connection is
//! slow, the switch drops frames for this tunnel only. An idle tunnel sends empty frames as keepalives, and the
//! switches ignore those frames.

use super::DisconnectReason;
use std::{convert::Infallible, future::poll_fn, io, pin::Pin, task::Poll, time::Duration};
use stead_switch::frame::{FrameTracker, length_prefix};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    time::timeout,
};

/// Matches the switch's socket buffer under the default Linux limits.
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy)]
pub struct Keepalive {
    /// Idle time after which an empty frame is sent.
    pub interval: Duration,
    /// Time without received data after which the tunnel is closed.
    pub timeout: Duration,
}

/// The timeout is long enough to tolerate two late keepalives.
pub const KEEPALIVE: Keepalive =
    Keepalive { interval: Duration::from_secs(5), timeout: Duration::from_secs(15) };

/// Copies frames in both directions until either side closes.
pub async fn forward(
    pod: impl AsyncRead + AsyncWrite + Unpin,
    switch: impl AsyncRead + AsyncWrite + Unpin,
    keepalive: Keepalive,
) -> DisconnectReason {
    let (from_pod, to_pod) = tokio::io::split(pod);
    let (from_switch, to_switch) = tokio::io::split(switch);
    let ended = tokio::select! {
        ended = receive(from_pod, to_switch, keepalive.timeout) => ended,
        ended = send(from_switch, to_pod, keepalive.interval) => ended,
    };
    match ended {
        Err(end) => end,
    }
}

async fn receive(
    mut pod: impl AsyncRead + Unpin,
    mut switch: impl AsyncWrite + Unpin,
    idle_timeout: Duration,
) -> Result<Infallible, DisconnectReason> {
    let (mut buffer, mut watch) = (vec![0; BUFFER_BYTES], FrameTracker::default());
    loop {
        let read = timeout(idle_timeout, read_available(&mut pod, &mut buffer))
            .await
            .map_err(|_| DisconnectReason::TimedOut(idle_timeout))?;
        let piece = match read {
            Ok(0) => return Err(DisconnectReason::Closed),
            Ok(n) => &buffer[..n],
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Err(DisconnectReason::Closed),
            Err(e) => return Err(DisconnectReason::Connection(e)),
        };
        watch.advance(piece)?;
        switch.write_all(piece).await.map_err(|_| DisconnectReason::Switch)?;
    }
}

async fn send(
    mut switch: impl AsyncRead + Unpin,
    mut pod: impl AsyncWrite + Unpin,
    interval: Duration,
) -> Result<Infallible, DisconnectReason> {
    let (mut buffer, mut watch) = (vec![0; BUFFER_BYTES], FrameTracker::default());
    let empty = length_prefix(&[]);
    loop {
        let piece = match timeout(interval, switch.read(&mut buffer)).await {
            Ok(Ok(n @ 1..)) => &buffer[..n],
            Ok(_) => return Err(DisconnectReason::Switch),
            Err(_) if watch.is_at_boundary() => &empty,
            // Only part of a frame has arrived from the switch, so a keepalive cannot be inserted here.
            Err(_) => continue,
        };
        watch.advance(piece)?;
        pod.write_all(piece).await.map_err(DisconnectReason::Connection)?;
        pod.flush().await.map_err(DisconnectReason::Connection)?;
    }
}

/// Waits for data and then reads everything available. A single TLS read returns only one record, at most 16 KiB.
async fn read_available(from: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> io::Result<usize> {
    let mut buffer = ReadBuf::new(buffer);
    poll_fn(|cx| {
        loop {
            let before = buffer.filled().len();
            let read = Pin::new(&mut *from).poll_read(cx, &mut buffer);
            let has_more = buffer.filled().len() > before && buffer.remaining() > 0;
            match read {
                Poll::Ready(Ok(())) if has_more => {}
                // An error or EOF is reported again by the next read.
                Poll::Ready(Ok(())) => return Poll::Ready(Ok(buffer.filled().len())),
                _ if before > 0 => return Poll::Ready(Ok(before)),
                Poll::Ready(Err(e)) => return Poll::Ready(Err(e)),
                Poll::Pending => return Poll::Pending,
            }
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_switch::frame::TooLong;
    use tokio::io::{DuplexStream, duplex};

    const HOUR: Duration = Duration::from_secs(3600);

    /// Starts a tunnel over in-memory pipes, and returns the peer's end and the switch's end.
    fn tunnel(
        keepalive: Keepalive,
    ) -> (DuplexStream, DuplexStream, tokio::task::JoinHandle<DisconnectReason>) {
        let ((pod, far), (switch, near)) = (duplex(1000), duplex(1000));
        (far, near, tokio::spawn(forward(pod, switch, keepalive)))
    }

    #[tokio::test]
    async fn keepalives_are_sent_only_between_frames() {
        let interval = Duration::from_millis(5);
        let (mut far, mut near, _tunnel) = tunnel(Keepalive { interval, timeout: HOUR });
        let mut got = [9; 4];
        far.read_exact(&mut got).await.unwrap();
        assert_eq!(got, [0; 4]);
        near.write_all(&[0, 0, 0, 3, 7]).await.unwrap();
        tokio::time::sleep(4 * interval).await;
        near.write_all(&[8, 9]).await.unwrap();
        // Skip the keepalives, which are all zeros.
        let mut byte = 0;
        while byte == 0 {
            byte = far.read_u8().await.unwrap();
        }
        let mut rest = [0; 3];
        far.read_exact(&mut rest).await.unwrap();
        assert_eq!((byte, rest), (3, [7, 8, 9]));
    }

    #[tokio::test]
    async fn tunnel_closes_on_eof_bad_frame_or_timeout() {
        let keepalive = Keepalive { interval: HOUR, timeout: HOUR };
        let (far, _near, ended) = tunnel(keepalive);
        drop(far);
        assert!(matches!(ended.await.unwrap(), DisconnectReason::Closed));
        let (_far, near, ended) = tunnel(keepalive);
        drop(near);
        assert!(matches!(ended.await.unwrap(), DisconnectReason::Switch));
        let (mut far, _near, ended) = tunnel(keepalive);
        far.write_all(&[0xff; 4]).await.unwrap();
        assert!(matches!(ended.await.unwrap(), DisconnectReason::Frame(TooLong(_))));
        let (_far, _near, ended) = tunnel(Keepalive { timeout: Duration::from_millis(20), ..keepalive });
        assert!(matches!(ended.await.unwrap(), DisconnectReason::TimedOut(_)));
    }
}
