//! Relays Ethernet frames between a machine's NIC and its network, when the two cannot be connected directly or the
//! metadata service must sit between them.
//!
//! Frames are opaque, except for those addressed to [`crate::metadata::ADDRESS`].

use crate::{
    metadata::{self, Metadata},
    sys,
};
use std::{
    io::{self, Read, Write},
    os::{
        fd::OwnedFd,
        unix::net::{UnixListener as StdListener, UnixStream as StdStream},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use stead_switch::frame::{FrameReader, MAX_FRAME_BYTES, announced};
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
const PAUSE: Duration = Duration::from_millis(500);
/// The length of the queues to and from the metadata service. Frames are dropped when a queue is full.
const WAITING: usize = 64;

/// The machine's end of a relay.
#[derive(Debug)]
pub(crate) enum End {
    /// A connected socket that carries frames, each prefixed with a four-byte length.
    Stream(OwnedFd),
    /// A tap that carries plain Ethernet frames.
    Tap(OwnedFd),
}

/// The network's end of a relay: a connected socket that carries length-prefixed frames.
#[derive(Debug)]
pub(crate) struct Network {
    socket: OwnedFd,
    again: Again,
}

/// How to get a new connection after the current one closes.
#[derive(Debug)]
enum Again {
    /// Connect to a switch, under the given machine name.
    Switch(PathBuf, String),
    /// Accept the next connection from a non-blocking listener.
    Listener(StdListener),
}

impl Again {
    fn connect(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Switch(path, machine) => Ok(stead_switch::connect(path, machine)?.into()),
            Self::Listener(listener) => Ok(listener.accept()?.0.into()),
        }
    }
}

impl Network {
    /// Uses the pending connection on `listener`, and later ones after it closes.
    pub(crate) fn accepted(listener: StdListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        Self::of(Again::Listener(listener))
    }

    /// Connects to a switch, and reconnects if the switch restarts.
    pub(crate) fn switch(path: &Path, machine: &str) -> io::Result<Self> {
        Self::of(Again::Switch(path.to_owned(), machine.to_owned()))
    }

    fn of(again: Again) -> io::Result<Self> {
        Ok(Self { socket: again.connect()?, again })
    }
}

/// A running relay, which stops when dropped.
#[derive(Debug)]
pub(crate) struct Wire(Vec<JoinHandle<()>>);

impl Drop for Wire {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

impl Wire {
    /// Starts relaying between a machine and its network, on the current runtime. With `metadata`, also serves the
    /// metadata address.
    pub(crate) fn start(machine: End, network: Network, metadata: Option<Metadata>) -> io::Result<Self> {
        let (from_machine, to_machine) = machine.split()?;
        let first = End::Stream(network.socket).split()?;
        let (questions, asked) = mpsc::channel(WAITING);
        let (answers, answered) = mpsc::channel(WAITING);
        let questions = metadata.is_some().then_some(questions);
        let machine = Machine { from: from_machine, to: to_machine, questions, answered };
        let mut tasks = vec![tokio::spawn(machine.live(first, network.again))];
        if let Some(metadata) = metadata {
            tasks.push(tokio::spawn(metadata.serve(asked, answers)));
        }
        Ok(Self(tasks))
    }
}

/// The machine's end of the relay and the queues of its metadata service.
struct Machine {
    from: Source,
    to: Sink,
    questions: Option<mpsc::Sender<Vec<u8>>>,
    answered: mpsc::Receiver<Vec<u8>>,
}

impl Machine {
    async fn live(mut self, first: (Source, Sink), again: Again) {
        let mut network = first;
        loop {
            let (from_network, to_network) = network;
            let is_unplugged = tokio::select! {
                () = carry(&mut self.from, to_network, self.questions.as_ref()) => false,
                is_unplugged = deliver(from_network, &mut self.to, &mut self.answered) => is_unplugged,
            };
            if !is_unplugged {
                return;
            }
            if let Again::Switch(path, _) = &again {
                let path = path.display();
                stead_os::note(format_args!(
                    "lost the connection to switch {path}; reconnecting when it is back"
                ));
            }
            network = loop {
                // Drop the frames that the machine sends in the meantime, as an unplugged cable would.
                let mut lost = Frames::default();
                let pause = tokio::time::sleep(PAUSE);
                tokio::pin!(pause);
                loop {
                    tokio::select! {
                        () = &mut pause => break,
                        read = self.from.read(&mut lost) => if read.is_err() { return } else { lost.0.clear() },
                    }
                }
                if let Ok(back) = again.connect().and_then(|socket| End::Stream(socket).split()) {
                    break back;
                }
            };
        }
    }
}

/// Forwards frames from the machine to the network, diverting those for the metadata service. Returns when the machine
/// disconnects.
async fn carry(from: &mut Source, mut to: Sink, questions: Option<&mpsc::Sender<Vec<u8>>>) {
    let mut frames = Frames::default();
    while from.read(&mut frames).await.is_ok() {
        if let Some(questions) = questions {
            frames.take(metadata::is_question, |frame| drop(questions.try_send(frame)));
        }
        // Ignore write errors. `receive` detects a closed network, and cancelling it here could split a frame.
        let _ = to.write(&frames).await;
        frames.0.clear();
    }
}

/// Forwards frames from the network and the metadata service to the machine. Returns `true` if the network
/// disconnected, and `false` if the machine did.
async fn deliver(mut from: Source, to: &mut Sink, answers: &mut mpsc::Receiver<Vec<u8>>) -> bool {
    let (mut frames, mut own) = (Frames::default(), Frames::default());
    loop {
        let ready = tokio::select! {
            read = from.read(&mut frames) => match read {
                Ok(()) => &mut frames,
                Err(_) => return true,
            },
            Some(answer) = answers.recv() => {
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
        self.0.extend(announced(frame));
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

impl End {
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
                let tap = Arc::new(sys::watch(tap)?);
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
    async fn frames_go_both_ways_until_the_wire_is_cut() {
        let dir = tempfile::tempdir().unwrap();
        let listener = StdListener::bind(dir.path().join("s")).unwrap();
        let mut network = StdStream::connect(dir.path().join("s")).unwrap();
        let (mut machine, end) = StdStream::pair().unwrap();
        let wire = Wire::start(End::Stream(end.into()), Network::accepted(listener).unwrap(), None).unwrap();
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
    async fn a_switch_may_go_and_come_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("switch");
        let listener = UnixListener::bind(&path).unwrap();
        let (mut machine, end) = UnixStream::pair().unwrap();
        let network = Network::switch(&path, "web").unwrap();
        let _wire = Wire::start(End::Stream(end.into_std().unwrap().into()), network, None).unwrap();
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
    fn wanted_frames_are_taken_out() {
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
