//! The handshake between two pods, after TLS and before the first frame.
//!
//! ```text
//! listener ── session ID ───────────▶ dialler
//!          ◀── session ID, verdict ──
//!          ── verdict ──────────────▶   frames follow if both verdicts are Accepted
//! ```

use super::book::Answer;
use rustix::rand::{GetRandomFlags, getrandom};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// A random ID for each run of a pod. It distinguishes one pod reachable at several addresses from two pods with the
/// same name.
pub type Run = [u8; 16];

/// The dialler's handshake message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Greeting {
    pub run: Run,
    pub answer: Answer,
}

/// The index of a verdict is its wire encoding.
const ANSWERS: [Answer; 7] = [
    Answer::Welcome,
    Answer::Itself,
    Answer::OtherDials,
    Answer::Known,
    Answer::Namesake,
    Answer::Taken,
    Answer::Unlisted,
];

pub fn random_run() -> io::Result<Run> {
    let mut run = Run::default();
    getrandom(&mut run, GetRandomFlags::empty())?;
    Ok(run)
}

pub async fn write_run(mut to: impl AsyncWrite + Unpin, run: Run) -> io::Result<()> {
    to.write_all(&run).await?;
    to.flush().await
}

pub async fn read_run(mut from: impl AsyncRead + Unpin) -> io::Result<Run> {
    let mut run = Run::default();
    from.read_exact(&mut run).await?;
    Ok(run)
}

pub async fn write_answer(mut to: impl AsyncWrite + Unpin, answer: Answer) -> io::Result<()> {
    let number = ANSWERS.iter().position(|a| *a == answer).unwrap_or_default();
    to.write_all(&[number as u8]).await?;
    to.flush().await
}

pub async fn read_answer(mut from: impl AsyncRead + Unpin) -> io::Result<Answer> {
    let number = from.read_u8().await?;
    ANSWERS.get(usize::from(number)).copied().ok_or_else(|| io::ErrorKind::InvalidData.into())
}

impl Greeting {
    pub async fn write(self, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        write_run(&mut to, self.run).await?;
        write_answer(to, self.answer).await
    }

    pub async fn read(mut from: impl AsyncRead + Unpin) -> io::Result<Self> {
        Ok(Self { run: read_run(&mut from).await?, answer: read_answer(from).await? })
    }
}
