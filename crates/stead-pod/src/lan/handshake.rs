//! The handshake between two pods, after TLS and before the first frame.
//!
//! ```text
//! listener ── session ID ───────────▶ dialler
//!          ◀── session ID, verdict ──
//!          ── verdict ──────────────▶   frames follow if both verdicts are Accepted
//! ```

use super::peer_table::{SessionId, Verdict};
use rustix::rand::{GetRandomFlags, getrandom};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The dialler's handshake message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    pub session: SessionId,
    pub verdict: Verdict,
}

/// A verdict is encoded on the wire as its index in this array.
const VERDICTS: [Verdict; 7] = [
    Verdict::Accepted,
    Verdict::SelfConnection,
    Verdict::WrongDirection,
    Verdict::AlreadyConnected,
    Verdict::DuplicateName,
    Verdict::NameInUse,
    Verdict::Unlisted,
];

pub fn random_session_id() -> io::Result<SessionId> {
    let mut session = SessionId::default();
    getrandom(&mut session, GetRandomFlags::empty())?;
    Ok(session)
}

pub async fn write_session_id(mut to: impl AsyncWrite + Unpin, session: SessionId) -> io::Result<()> {
    to.write_all(&session).await?;
    to.flush().await
}

pub async fn read_session_id(mut from: impl AsyncRead + Unpin) -> io::Result<SessionId> {
    let mut session = SessionId::default();
    from.read_exact(&mut session).await?;
    Ok(session)
}

pub async fn write_verdict(mut to: impl AsyncWrite + Unpin, verdict: Verdict) -> io::Result<()> {
    let number = VERDICTS.iter().position(|a| *a == verdict).unwrap_or_default();
    to.write_all(&[number as u8]).await?;
    to.flush().await
}

pub async fn read_verdict(mut from: impl AsyncRead + Unpin) -> io::Result<Verdict> {
    let number = from.read_u8().await?;
    VERDICTS.get(usize::from(number)).copied().ok_or_else(|| io::ErrorKind::InvalidData.into())
}

impl Hello {
    pub async fn write(self, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        write_session_id(&mut to, self.session).await?;
        write_verdict(to, self.verdict).await
    }

    pub async fn read(mut from: impl AsyncRead + Unpin) -> io::Result<Self> {
        Ok(Self { session: read_session_id(&mut from).await?, verdict: read_verdict(from).await? })
    }
}
