//! The client side of an `exec` session, and the frame reader and writer that the client and the node share.

use crate::frame::{self, Frame, FrameError};
use bytes::{Bytes, BytesMut};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use std::io::{self, Write};
use stead_spec::agent::{ExecExit, TerminalSize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

type Stream = TokioIo<Upgraded>;

/// Output from a remote command, or its exit status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Data from standard output. With a terminal, this carries all output.
    Stdout(Bytes),
    Stderr(Bytes),
    /// The command exited. This is always the last event.
    Exit(ExecExit),
}

/// A command running on a node. When both the input and the output half of the session are dropped, the node kills the
/// command's process group.
#[derive(Debug)]
pub struct ExecSession {
    input: ExecInput,
    output: ExecOutput,
}

/// The sending half of a session. Its methods are not cancel-safe: a partly sent frame corrupts the session.
#[derive(Debug)]
pub struct ExecInput {
    stream: WriteHalf<Stream>,
    buffer: BytesMut,
}

/// The receiving half of a session.
#[derive(Debug)]
pub struct ExecOutput {
    stream: ReadHalf<Stream>,
    buffer: BytesMut,
    ended: bool,
}

/// Maximum number of bytes to collect from each of standard output and standard error.
const MAX_OUTPUT_BYTES: usize = 64 << 20;

/// A buffer that fails instead of growing past [`MAX_OUTPUT_BYTES`].
#[derive(Default)]
struct Bounded(Vec<u8>);

impl Bounded {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.0).into_owned()
    }
}

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > MAX_OUTPUT_BYTES {
            return Err(io::Error::other(format!(
                "the command printed more than {} MiB",
                MAX_OUTPUT_BYTES >> 20
            )));
        }
        Write::write(&mut self.0, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The result of a command that has exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandOutput {
    pub code: i32,
    /// The command's standard output. Empty if [`ExecSession::output_to`] streamed it to a writer.
    pub stdout: String,
    /// The command's standard error. If the command could not be started, this ends with the node's explanation.
    pub stderr: String,
}

impl ExecSession {
    /// Writes `input` to the command, closes its standard input, and collects its output until it exits.
    /// Fails if either stream exceeds 64 MiB.
    pub async fn collect(self, input: &[u8]) -> io::Result<CommandOutput> {
        let mut stdout = Bounded::default();
        let output = self.output_to(input, &mut stdout).await?;
        Ok(CommandOutput { stdout: stdout.text(), ..output })
    }

    /// Like [`ExecSession::collect`], but streams standard output to a writer, for large or binary output.
    pub async fn output_to(self, input: &[u8], stdout: &mut (dyn Write + Send)) -> io::Result<CommandOutput> {
        let (mut to_command, mut events) = self.split();
        let send = async {
            // The write fails if the command exits without reading its input. The exit event then explains why.
            if input.is_empty() || to_command.stdin(input.to_vec()).await.is_ok() {
                let _ = to_command.close_stdin().await;
            }
            std::future::pending().await
        };
        let receive = async {
            let mut stderr = Bounded::default();
            loop {
                match events.next().await?.ok_or(io::ErrorKind::UnexpectedEof)? {
                    Event::Stdout(bytes) => stdout.write_all(&bytes)?,
                    Event::Stderr(bytes) => stderr.write_all(&bytes)?,
                    Event::Exit(exit) => {
                        let stderr = stderr.text() + &exit.error.unwrap_or_default();
                        return Ok(CommandOutput { code: exit.code, stdout: String::new(), stderr });
                    }
                }
            }
        };
        tokio::select! {
            output = receive => output,
            never = send => never,
        }
    }

    pub(crate) fn new(stream: Stream) -> Self {
        let (read, write) = tokio::io::split(stream);
        Self {
            input: ExecInput { stream: write, buffer: BytesMut::new() },
            output: ExecOutput { stream: read, buffer: BytesMut::new(), ended: false },
        }
    }
    /// Splits the session so that two tasks can use it. Read the output continuously, or the command may block and stop
    /// reading its input.
    pub fn split(self) -> (ExecInput, ExecOutput) {
        (self.input, self.output)
    }
    pub fn input(&mut self) -> &mut ExecInput {
        &mut self.input
    }
    pub fn output(&mut self) -> &mut ExecOutput {
        &mut self.output
    }
}

impl ExecInput {
    pub(crate) async fn send(&mut self, frame: &Frame) -> io::Result<()> {
        write_frame(&mut self.stream, &mut self.buffer, frame).await
    }
    /// Sends data to the command's standard input, and waits if the command is not reading.
    ///
    /// # Errors
    /// Fails if the connection is closed. [`ExecOutput::next`] may still return the reason.
    pub async fn stdin(&mut self, data: impl Into<Bytes>) -> io::Result<()> {
        self.send(&Frame::Stdin(data.into())).await
    }
    /// Closes the command's standard input. With a terminal, sends Ctrl-D.
    pub async fn close_stdin(&mut self) -> io::Result<()> {
        self.send(&Frame::StdinClosed).await
    }
    /// Resizes the terminal.
    pub async fn resize(&mut self, size: TerminalSize) -> io::Result<()> {
        self.send(&Frame::Resize(size)).await
    }
    /// Sends a signal to the command's process group, or to the terminal's foreground process group. The signal is
    /// delivered after all input that was sent earlier.
    pub async fn signal(&mut self, number: u8) -> io::Result<()> {
        self.send(&Frame::Signal(number)).await
    }
}

impl ExecOutput {
    /// Returns the next event, or `None` after [`Event::Exit`]. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the connection is lost before the command exits, or if the node violates the protocol.
    pub async fn next(&mut self) -> io::Result<Option<Event>> {
        if self.ended {
            return Ok(None);
        }
        match read_frame(&mut self.stream, &mut self.buffer).await? {
            Some(Frame::Stdout(data)) => Ok(Some(Event::Stdout(data))),
            Some(Frame::Stderr(data)) => Ok(Some(Event::Stderr(data))),
            Some(Frame::Exit(exit)) => {
                self.ended = true;
                Ok(Some(Event::Exit(exit)))
            }
            Some(_) => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "protocol error: the node sent a client-only frame",
            )),
            None => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the node closed the connection before the command exited",
            )),
        }
    }
}

/// Reads one frame. Returns `None` if the stream ends at a frame boundary.
///
/// This is cancel-safe, because partly read data stays in `buffer`.
pub async fn read_frame<R: AsyncRead + Unpin>(
    reader: &mut R,
    buffer: &mut BytesMut,
) -> io::Result<Option<Frame>> {
    loop {
        if let Some(frame) = frame::decode(buffer).map_err(invalid)? {
            return Ok(Some(frame));
        }
        buffer.reserve(READ_AHEAD);
        if reader.read_buf(buffer).await? == 0 {
            return if buffer.is_empty() { Ok(None) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
        }
    }
}

/// A TLS record holds at most 16 KiB, so larger reads do not help.
const READ_AHEAD: usize = 16 * 1024;

/// Writes a frame and flushes the writer. Large data is split across several frames. `scratch` is a reusable buffer.
///
/// # Errors
/// Fails if the write fails, or if a control message does not fit in one frame.
pub async fn write_frame<W: AsyncWrite + Unpin>(
    writer: &mut W,
    scratch: &mut BytesMut,
    frame: &Frame,
) -> io::Result<()> {
    scratch.clear();
    frame::encode(frame, scratch).map_err(invalid)?;
    writer.write_all(scratch).await?;
    writer.flush().await
}

fn invalid(error: FrameError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
