//! Runs a command for a client and exchanges its I/O as `stead_agent::frame` frames.
//!
//! The first frame is the request. After that, [`send_output`] forwards stdout, stderr and finally the exit status,
//! while [`receive_input`] handles stdin, resizes and signals. If the client disconnects, the command's process group
//! is killed.
//!
//! Each command is a session leader. Output is forwarded until the leader has exited and the pipes are drained, so
//! background processes do not keep the client waiting. Waiting for child processes is left to the reaper.

use super::{
    process,
    process::{Channel, Started},
};
use bytes::{Bytes, BytesMut};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rustix::process::{Pid, Signal, kill_process_group};
use std::{future::pending, io, os::fd::AsFd, time::Duration};
use stead_agent::{
    exec::{read_frame, write_frame},
    frame::Frame,
};
use stead_init::sys::{
    async_fd,
    reaper::{Exit, Reaper},
};
use stead_spec::agent::ExecExit;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, Interest, unix::AsyncFd},
    net::{TcpStream, UnixStream},
    sync::{mpsc, oneshot, watch},
    time::timeout,
};
use tokio_rustls::server::TlsStream;

/// Timeout for the client's first frame, which carries the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of frames (up to 64 KiB each) queued for the client. One is enough to overlap reading with sending.
const QUEUE: usize = 1;
/// Grace period between SIGHUP and SIGKILL.
const HANGUP_GRACE: Duration = Duration::from_secs(2);
/// How long to wait for the client to close after the exit frame. Closing with unread client data would reset the
/// connection, and the exit frame could be lost.
const LINGER: Duration = Duration::from_secs(2);

/// Serves one upgraded `exec` connection until it closes.
pub async fn serve(upgraded: Upgraded, reaper: Reaper) {
    // Every connection of this server has one of these types. A `UnixStream` carries vsock.
    match upgraded.downcast::<TokioIo<TlsStream<BufReader<TcpStream>>>>() {
        Ok(parts) => serve_stream(parts.io.into_inner(), &parts.read_buf, reaper).await,
        Err(upgraded) => {
            if let Ok(parts) = upgraded.downcast::<TokioIo<TlsStream<BufReader<UnixStream>>>>() {
                serve_stream(parts.io.into_inner(), &parts.read_buf, reaper).await;
            }
        }
    }
}

/// `received` is the data that was read together with the upgrade request.
async fn serve_stream<S>(stream: TlsStream<BufReader<S>>, received: &[u8], reaper: Reaper)
where
    S: AsyncRead + AsyncWrite + AsFd + Unpin,
{
    let watched = stream.get_ref().0.get_ref().as_fd().try_clone_to_owned();
    let (mut reader, mut writer) = tokio::io::split(stream);
    let disconnected = async {
        match watched {
            Ok(fd) => closed_by_peer(async_fd::register(fd, Interest::READABLE)).await,
            Err(_) => pending().await,
        }
    };
    let mut buffer = BytesMut::from(received);
    if session(&mut reader, &mut buffer, &mut writer, disconnected, &reaper).await {
        let _ = timeout(LINGER, async {
            writer.shutdown().await?;
            tokio::io::copy(&mut reader, &mut tokio::io::sink()).await
        })
        .await;
    }
}

/// Resolves when the peer closes the connection, even if some of its data is still unread. Data stays unread when the
/// command does not read its stdin.
async fn closed_by_peer(fd: io::Result<AsyncFd<std::os::fd::OwnedFd>>) {
    let Ok(fd) = fd else { return pending().await };
    loop {
        let Ok(mut guard) = fd.readable().await else { return pending().await };
        if guard.ready().is_read_closed() {
            return;
        }
        guard.clear_ready();
    }
}

/// Runs one command. Returns whether the exit frame was sent.
async fn session<R, W>(
    reader: &mut R,
    buffer: &mut BytesMut,
    writer: &mut W,
    disconnected: impl Future<Output = ()>,
    reaper: &Reaper,
) -> bool
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let request = match timeout(REQUEST_TIMEOUT, read_frame(reader, buffer)).await {
        Ok(Ok(Some(Frame::Request(request)))) => request,
        Ok(Ok(Some(_))) => return reject(writer, "the first frame is not a request").await,
        Ok(Err(e)) if e.kind() == io::ErrorKind::InvalidData => {
            return reject(writer, &format!("the first frame is not a request: {}", stead_os::chain(&e)))
                .await;
        }
        _ => return false,
    };
    let Started { pid, mut exit, channel, _child } = match process::start(&request, reaper) {
        Ok(started) => started,
        Err(failed) => return send(writer, Frame::Exit(failed)).await,
    };
    let (exited, leader) = watch::channel(None);
    let finished = {
        let sending = send_output(&channel, &mut exit, &exited, writer);
        let receiving = receive_input(&channel, pid, &leader, reader, buffer);
        tokio::select! {
            sent = sending => sent.is_ok(),
            () = receiving => false,
            () = disconnected => false,
        }
    };
    let running = leader.borrow().is_none();
    if !finished && running {
        // Closing the terminal also sends SIGHUP to its foreground process group.
        drop(channel);
        kill_group(pid, &mut exit).await;
    }
    finished
}

async fn reject<W: AsyncWrite + Unpin>(writer: &mut W, reason: &str) -> bool {
    send(writer, Frame::Exit(ExecExit { code: 126, error: Some(reason.to_owned()) })).await
}

async fn send<W: AsyncWrite + Unpin>(writer: &mut W, frame: Frame) -> bool {
    write_frame(writer, &mut BytesMut::new(), &frame).await.is_ok()
}

/// Sends the command's output, followed by its exit status.
async fn send_output<W: AsyncWrite + Unpin>(
    channel: &Channel,
    exit: &mut oneshot::Receiver<Exit>,
    exited: &watch::Sender<Option<Exit>>,
    writer: &mut W,
) -> io::Result<()> {
    let (frames, mut queue) = mpsc::channel(QUEUE);
    let collect = async {
        let leader = async {
            // The sender belongs to the reaper, which runs for the lifetime of the node.
            let status = exit.await.unwrap_or(Exit::Signal(9));
            exited.send_replace(Some(status));
            status
        };
        let stdout = pump(channel.stdout(), Frame::Stdout, &frames, exited.subscribe());
        let stderr = async {
            if let Some(stderr) = channel.stderr() {
                pump(stderr, Frame::Stderr, &frames, exited.subscribe()).await;
            }
        };
        let (status, (), ()) = tokio::join!(leader, stdout, stderr);
        let _ = frames.send(Frame::Exit(ExecExit { code: status.shell_code(), error: None })).await;
        drop(frames);
        Ok(())
    };
    let write = async {
        let mut scratch = BytesMut::new();
        while let Some(frame) = queue.recv().await {
            write_frame(writer, &mut scratch, &frame).await?;
        }
        Ok(())
    };
    tokio::try_join!(collect, write).map(|_| ())
}

/// Forwards one output stream until EOF. After the leader exits, forwards at most one pipe buffer more, because
/// background processes could keep writing forever.
async fn pump(
    output: &process::Pipe,
    frame: fn(Bytes) -> Frame,
    frames: &mpsc::Sender<Frame>,
    mut exited: watch::Receiver<Option<Exit>>,
) {
    let mut remaining = None;
    loop {
        if remaining.is_none() && exited.borrow_and_update().is_some() {
            remaining = Some(output.capacity());
        }
        let data = match remaining {
            Some(0) => return,
            Some(_) => output.read_remaining().await,
            None => tokio::select! {
                data = output.read() => data,
                _ = exited.changed() => continue,
            },
        };
        match data {
            Ok(data) if !data.is_empty() => {
                remaining = remaining.map(|remaining| remaining.saturating_sub(data.len()));
                if frames.send(frame(data)).await.is_err() {
                    return;
                }
            }
            _ => return,
        }
    }
}

/// Handles the client's frames. Returns when the client disconnects or violates the protocol.
async fn receive_input<R: AsyncRead + Unpin>(
    channel: &Channel,
    pid: Pid,
    leader: &watch::Receiver<Option<Exit>>,
    reader: &mut R,
    buffer: &mut BytesMut,
) {
    let mut open = true;
    while let Ok(Some(frame)) = read_frame(reader, buffer).await {
        match frame {
            // The command may have closed its stdin. After a write error, further input is discarded.
            Frame::Stdin(data) if open => open = channel.write_stdin(&data).await.is_ok(),
            Frame::Stdin(_) => {}
            Frame::StdinClosed if open => open = channel.close_stdin().await,
            Frame::StdinClosed => {}
            Frame::Resize(size) => channel.resize(size),
            Frame::Signal(number) => {
                // Once the leader is reaped, its PID may have been reused.
                if leader.borrow().is_none()
                    && let Some(signal) = Signal::from_named_raw(number.into())
                {
                    let _ = kill_process_group(channel.foreground().unwrap_or(pid), signal);
                }
            }
            Frame::Request(_) | Frame::Stdout(_) | Frame::Stderr(_) | Frame::Exit(_) => return,
        }
    }
}

async fn kill_group(pid: Pid, exit: &mut oneshot::Receiver<Exit>) {
    let _ = kill_process_group(pid, Signal::HUP);
    // A stopped process only handles SIGHUP after SIGCONT.
    let _ = kill_process_group(pid, Signal::CONT);
    let _ = timeout(HANGUP_GRACE, exit).await;
    let _ = kill_process_group(pid, Signal::KILL);
}
