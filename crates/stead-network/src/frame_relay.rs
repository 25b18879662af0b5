//! Relays Ethernet frames between a machine's NIC and its network, when the two cannot be connected directly or the
//! metadata service must sit between them.
//!
//! Frames are opaque, except for those addressed to [`crate::metadata::ADDRESS`].

use crate::{metadata, metadata::Metadata, tap};
use std::{
    io,
    io::{Read, Write},
    os::{
        fd::OwnedFd,
        unix::net::{UnixListener as StdListener, UnixStream as StdStream},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use stead_switch::frame::{FrameReader, MAX_FRAME_BYTES, length_prefix};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, unix::AsyncFd},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
    task::JoinHandle,
};

/// The size of the read buffer.
const READ_BYTES: usize = 256 << 10;
/// The delay between attempts to reconnect to the network.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// The length of the queues to and from the metadata service. Frames are dropped when a queue is full.
const QUEUE_LENGTH: usize = 64;

/// The machine's end of a relay.
#[derive(Debug)]
pub enum Endpoint {
    /// A connected socket that carries frames, each prefixed with a four-byte length.
    Stream(OwnedFd),
    /// A tap that carries plain Ethernet frames.
    Tap(OwnedFd),
}

/// The network's end of a relay: a connected socket that carries length-prefixed frames.
#[derive(Debug)]
pub struct Network {
    socket: OwnedFd,
    reconnect: Reconnect,
}

/// How to get a new connection after the current one closes.
#[derive(Debug)]
enum Reconnect {
    /// Connect to a switch, under the given machine name.
    Switch(PathBuf, String),
    /// Accept the next connection from a non-blocking listener.
    Listener(StdListener),
}

impl Reconnect {
    fn connect(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Switch(path, machine) => Ok(stead_switch::connect(path, machine)?.into()),
            Self::Listener(listener) => Ok(listener.accept()?.0.into()),
        }
    }
}

impl Network {
    /// Uses the pending connection on `listener`. Whenever a connection closes, the next one is accepted.
    pub fn accepted(listener: StdListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Self::connect(Reconnect::Listener(listener))
    }

    /// Connects to a switch, and reconnects if the switch restarts.
    pub fn switch(path: &Path, machine: &str) -> io::Result<Self> {
        Self::connect(Reconnect::Switch(path.to_owned(), machine.to_owned()))
    }

    fn connect(reconnect: Reconnect) -> io::Result<Self> {
        Ok(Self { socket: reconnect.connect()?, reconnect })
    }
}

/// A running relay, which stops when dropped.
#[derive(Debug)]
pub struct FrameRelay(Vec<JoinHandle<()>>);

impl Drop for FrameRelay {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

impl FrameRelay {
    /// Starts relaying between a machine and its network, on the current runtime. With `metadata`, also serves the
    /// metadata address.
    pub fn start(machine: Endpoint, network: Network, metadata: Option<Metadata>) -> io::Result<Self> {
        let (from_machine, to_machine) = machine.split()?;
        let first = Endpoint::Stream(network.socket).split()?;
        let (to_metadata, metadata_in) = mpsc::channel(QUEUE_LENGTH);
        let (metadata_out, from_metadata) = mpsc::channel(QUEUE_LENGTH);
        let to_metadata = metadata.is_some().then_some(to_metadata);
        let machine = Machine { from: from_machine, to: to_machine, to_metadata, from_metadata };
        let mut tasks = vec![tokio::spawn(machine.run(first, network.reconnect))];
        if let Some(metadata) = metadata {
            tasks.push(tokio::spawn(metadata.serve(metadata_in, metadata_out)));
        }
        Ok(Self(tasks))
    }
}

/// The machine's end of the relay and the queues of its metadata service.
struct Machine {
    from: Source,
    to: Sink,
    to_metadata: Option<mpsc::Sender<Vec<u8>>>,
    from_metadata: mpsc::Receiver<Vec<u8>>,
}

impl Machine {
    async fn run(mut self, first: (Source, Sink), reconnect: Reconnect) {
        let mut network = first;
        loop {
            let (from_network, to_network) = network;
            let is_unplugged = tokio::select! {
                () = transmit(&mut self.from, to_network, self.to_metadata.as_ref()) => false,
                is_unplugged = receive(from_network, &mut self.to, &mut self.from_metadata) => is_unplugged,
            };
            if !is_unplugged {
                return;
            }
            if let Reconnect::Switch(path, _) = &reconnect {
                let path = path.display();
                stead_os::note(format_args!(
                    "lost the connection to switch {path}; reconnecting when it is back"
                ));
            }
            network = loop {
                // Drop the frames that the machine sends in the meantime, as an unplugged cable would.
                let mut lost = Frames::default();
                let pause = tokio::time::sleep(RECONNECT_INTERVAL);
                tokio::pin!(pause);
                loop {
                    tokio::select! {
                        () = &mut pause => break,
                        read = self.from.read(&mut lost) => if read.is_err() { return } else { lost.0.clear() },
                    }
                }
                if let Ok(back) = reconnect.connect().and_then(|socket| Endpoint::Stream(socket).split()) {
                    break back;
                }
            };
        }
    }
}

/// Forwards frames from the machine to the network, diverting those for the metadata service. Returns when the machine
/// disconnects.
async fn transmit(from: &mut Source, mut to: Sink, to_metadata: Option<&mpsc::Sender<Vec<u8>>>) {
    let mut frames = Frames::default();
    while from.read(&mut frames).await.is_ok() {
        if let Some(to_metadata) = to_metadata {
            frames.take(metadata::is_for_metadata, |frame| drop(to_metadata.try_send(frame)));
        }
        // Ignore write errors, because `receive` detects a closed network. Returning here would cancel `receive`,
        // possibly in the middle of a frame.
        let _ = to.write(&frames).await;
        frames.0.clear();
    }
}

/// Forwards frames from the network and the metadata service to the machine. Returns `true` if the network
/// disconnected, and `false` if the machine did.
async fn receive(mut from: Source, to: &mut Sink, metadata_out: &mut mpsc::Receiver<Vec<u8>>) -> bool {
    let (mut frames, mut own) = (Frames::default(), Frames::default());
    loop {
        let ready = tokio::select! {
            read = from.read(&mut frames) => match read {
                Ok(()) => &mut frames,
                Err(_) => return true,
            },
            Some(answer) = metadata_out.recv() => {
                own.push(&answer);
                &mut own
            }
        };
        if to.write(ready).await.is_err() {
            return false;
        }
        ready.0.clear();
    }
}

/// A buffer of complete, length-prefixed frames.
#[derive(Debug, Default)]
struct Frames(Vec<u8>);

impl Frames {
    fn push(&mut self, frame: &[u8]) {
        self.0.extend(length_prefix(frame));
        self.0.extend_from_slice(frame);
    }

    /// Calls `each` for every frame.
    fn each(&self, each: impl FnMut(&[u8])) {
        // The buffer holds only frames that were already validated.
        let _ = FrameReader::default().read(&self.0, each);
    }

    /// Removes the frames that match `is_wanted` and passes them to `give`.
    fn take(&mut self, is_wanted: impl Fn(&[u8]) -> bool, mut give: impl FnMut(Vec<u8>)) {
        let mut any = false;
        self.each(|frame| any |= is_wanted(frame));
        if !any {
            return;
        }
        let mut rest = Self::default();
        self.each(|frame| if is_wanted(frame) { give(frame.to_vec()) } else { rest.push(frame) });
        *self = rest;
    }
}

#[derive(Debug)]
enum Source {
    Stream { socket: OwnedReadHalf, reader: FrameReader, buffer: Vec<u8> },
    Tap { tap: Arc<AsyncFd<std::fs::File>>, buffer: Vec<u8> },
}

#[derive(Debug)]
enum Sink {
    Stream(OwnedWriteHalf),
    Tap(Arc<AsyncFd<std::fs::File>>),
}

impl Endpoint {
    fn split(self) -> io::Result<(Source, Sink)> {
        match self {
            Self::Stream(socket) => {
                let socket = StdStream::from(socket);
                socket.set_nonblocking(true)?;
                let (socket, sink) = UnixStream::from_std(socket)?.into_split();
                let source =
                    Source::Stream { socket, reader: FrameReader::default(), buffer: vec![0; READ_BYTES] };
                Ok((source, Sink::Stream(sink)))
            }
            Self::Tap(tap) => {
                rustix::io::ioctl_fionbio(&tap, true)?;
                let tap = Arc::new(tap::register(tap)?);
                let source = Source::Tap { tap: Arc::clone(&tap), buffer: vec![0; MAX_FRAME_BYTES] };
                Ok((source, Sink::Tap(tap)))
            }
        }
    }
}

impl Source {
    /// Waits for frames and appends them to `frames`. Cancel-safe: partial data is kept for the next call.
    async fn read(&mut self, frames: &mut Frames) -> io::Result<()> {
        match self {
            Self::Stream { socket, reader, buffer } => {
                let read = socket.read(buffer).await?;
                if read == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                reader.read(&buffer[..read], |frame| frames.push(frame)).map_err(io::Error::other)
            }
            Self::Tap { tap, buffer } => loop {
                let mut ready = tap.readable().await?;
                match ready.try_io(|tap| tap.get_ref().read(buffer)) {
                    Ok(Ok(read)) => {
                        frames.push(&buffer[..read]);
                        return Ok(());
                    }
                    Ok(Err(e)) => return Err(e),
                    Err(_) => {}
                }
            },
        }
    }
}

impl Sink {
    async fn write(&mut self, frames: &Frames) -> io::Result<()> {
        match self {
            Self::Stream(socket) => socket.write_all(&frames.0).await,
            Self::Tap(tap) => {
                // A tap accepts a frame immediately or drops it, for example when it is down or out of memory.
                frames.each(|frame| drop(tap.get_ref().write(frame)));
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UnixListener;

    #[tokio::test(flavor = "current_thread")]
    async fn frames_flow_both_ways_until_the_relay_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let listener = StdListener::bind(dir.path().join("s")).unwrap();
        let mut network = StdStream::connect(dir.path().join("s")).unwrap();
        let (mut machine, end) = StdStream::pair().unwrap();
        let wire =
            FrameRelay::start(Endpoint::Stream(end.into()), Network::accepted(listener).unwrap(), None)
                .unwrap();
        let mut frames = Frames::default();
        [&[1; 60][..], &[2; 1500]].iter().for_each(|frame| frames.push(frame));
        let go = tokio::task::spawn_blocking(move || {
            for _ in 0..2 {
                machine.write_all(&frames.0).unwrap();
                let mut got = vec![0; frames.0.len()];
                network.read_exact(&mut got).unwrap();
                assert_eq!(got, frames.0);
                std::mem::swap(&mut machine, &mut network);
            }
            (machine, network)
        });
        let (mut machine, _network) = go.await.unwrap();
        drop(wire);
        let end = tokio::task::spawn_blocking(move || machine.read(&mut [0]).unwrap());
        assert_eq!(end.await.unwrap(), 0);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn relay_reconnects_to_a_restarted_switch() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("switch");
        let listener = UnixListener::bind(&path).unwrap();
        let (mut machine, end) = UnixStream::pair().unwrap();
        let network = Network::switch(&path, "web").unwrap();
        let _wire =
            FrameRelay::start(Endpoint::Stream(end.into_std().unwrap().into()), network, None).unwrap();
        let (first, _) = listener.accept().await.unwrap();
        drop((first, listener));
        std::fs::remove_file(&path).unwrap();
        let listener = UnixListener::bind(&path).unwrap();
        let (mut back, _) = listener.accept().await.unwrap();
        let mut frame = Frames::default();
        frame.push(&[7; 60]);
        machine.write_all(&frame.0).await.unwrap();
        let mut got = vec![0; frame.0.len()];
        back.read_exact(&mut got).await.unwrap();
        back.write_all(&got).await.unwrap();
        machine.read_exact(&mut got).await.unwrap();
        assert_eq!(got, frame.0);
    }

    #[test]
    fn matching_frames_are_removed() {
        let mut frames = Frames::default();
        [&[1; 20][..], &[2; 20], &[1; 30]].iter().for_each(|frame| frames.push(frame));
        let mut taken = Vec::new();
        frames.take(|frame| frame[0] == 2, |frame| taken.push(frame));
        assert_eq!(taken, [vec![2; 20]]);
        let mut rest = Vec::new();
        frames.each(|frame| rest.push(frame.len()));
        assert_eq!(rest, [20, 30]);
    }
}
