//! Copies frames between a peer connection and the local switch.
//!
//! Both sides use the same length-prefixed format, so bytes are copied in bulk without reframing. If the connection is
//! slow, the switch drops frames for this tunnel only. An idle tunnel sends empty frames as keepalives, which switches
//! ignore.

use super::End;
use std::{convert::Infallible, future::poll_fn, io, pin::Pin, task::Poll, time::Duration};
use stead_switch::frame::{FrameWatch, announced};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    time::timeout,
};

/// Matches the switch's socket buffer under the default Linux limits.
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// Idle time after which an empty frame is sent.
    pub pause: Duration,
    /// Time without received data after which the tunnel is closed.
    pub silence: Duration,
}

/// Tolerates two late keepalives.
pub const PATIENCE: Patience = Patience { pause: Duration::from_secs(5), silence: Duration::from_secs(15) };

/// Copies frames in both directions until either side closes.
pub async fn carry(
    pod: impl AsyncRead + AsyncWrite + Unpin,
    switch: impl AsyncRead + AsyncWrite + Unpin,
    patience: Patience,
) -> End {
    let (from_pod, to_pod) = tokio::io::split(pod);
    let (from_switch, to_switch) = tokio::io::split(switch);
    let ended = tokio::select! {
        ended = receive(from_pod, to_switch, patience.silence) => ended,
        ended = send(from_switch, to_pod, patience.pause) => ended,
    };
    match ended {
        Err(end) => end,
    }
}

async fn receive(
    mut pod: impl AsyncRead + Unpin,
    mut switch: impl AsyncWrite + Unpin,
    silence: Duration,
) -> Result<Infallible, End> {
    let (mut buffer, mut watch) = (vec![0; BUFFER_BYTES], FrameWatch::default());
    loop {
        let read =
            timeout(silence, read_much(&mut pod, &mut buffer)).await.map_err(|_| End::Silent(silence))?;
        let piece = match read {
            Ok(0) => return Err(End::Closed),
            Ok(n) => &buffer[..n],
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Err(End::Closed),
            Err(e) => return Err(End::Connection(e)),
        };
        watch.pass(piece)?;
        switch.write_all(piece).await.map_err(|_| End::Switch)?;
    }
}

async fn send(
    mut switch: impl AsyncRead + Unpin,
    mut pod: impl AsyncWrite + Unpin,
    pause: Duration,
) -> Result<Infallible, End> {
    let (mut buffer, mut watch) = (vec![0; BUFFER_BYTES], FrameWatch::default());
    let empty = announced(&[]);
    loop {
        let piece = match timeout(pause, switch.read(&mut buffer)).await {
            Ok(Ok(n @ 1..)) => &buffer[..n],
            Ok(_) => return Err(End::Switch),
            Err(_) if watch.is_between() => &empty,
            // The switch is in the middle of a frame.
            Err(_) => continue,
        };
        watch.pass(piece)?;
        pod.write_all(piece).await.map_err(End::Connection)?;
        pod.flush().await.map_err(End::Connection)?;
    }
}

/// Waits for data and then reads everything available. A single TLS read returns only one record, at most 16 KiB.
async fn read_much(from: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> io::Result<usize> {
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
    fn tunnel(patience: Patience) -> (DuplexStream, DuplexStream, tokio::task::JoinHandle<End>) {
        let ((pod, far), (switch, near)) = (duplex(1000), duplex(1000));
        (far, near, tokio::spawn(carry(pod, switch, patience)))
    }

    #[tokio::test]
    async fn a_pause_is_filled_with_empty_frames_but_no_frame_is_cut() {
        let pause = Duration::from_millis(5);
        let (mut far, mut near, _tunnel) = tunnel(Patience { pause, silence: HOUR });
        let mut got = [9; 4];
        far.read_exact(&mut got).await.unwrap();
        assert_eq!(got, [0; 4]);
        near.write_all(&[0, 0, 0, 3, 7]).await.unwrap();
        tokio::time::sleep(4 * pause).await;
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
    async fn a_tunnel_ends_with_either_side_or_in_silence() {
        let patience = Patience { pause: HOUR, silence: HOUR };
        let (far, _near, ended) = tunnel(patience);
        drop(far);
        assert!(matches!(ended.await.unwrap(), End::Closed));
        let (_far, near, ended) = tunnel(patience);
        drop(near);
        assert!(matches!(ended.await.unwrap(), End::Switch));
        let (mut far, _near, ended) = tunnel(patience);
        far.write_all(&[0xff; 4]).await.unwrap();
        assert!(matches!(ended.await.unwrap(), End::Frame(TooLong(_))));
        let (_far, _near, ended) = tunnel(Patience { silence: Duration::from_millis(20), ..patience });
        assert!(matches!(ended.await.unwrap(), End::Silent(_)));
    }
}
