//! The switch's single-threaded event loop.
//!
//! Reads and writes are batched, so there are fewer system calls per frame as traffic grows. The loop uses epoll
//! directly instead of tokio. With tokio, each frame takes 25% more CPU time, and timers have only millisecond
//! resolution.

use crate::{
    control,
    control::{MAX_REQUEST_BYTES, Transport},
    error::SwitchError,
    frame::FrameReader,
    outbox::Outbox,
    peer,
    sockets::Sockets,
    switch::{Machine, Switch},
    vhost::{Guest, KickTokens, VhostError},
};
use rustix::{
    buffer::spare_capacity,
    event::{EventfdFlags, epoll, eventfd},
    time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    },
};
use std::{
    fmt, io,
    io::Read,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::{UnixListener, UnixStream},
    },
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

/// Maximum number of ports. A vhost-user port uses up to eleven file descriptors, so a large switch needs an open file
/// limit above the default of 1024.
pub const MAX_SIZE: usize = 512;
/// Matches the socket buffer under the default Linux limits.
const READ_BYTES: usize = 256 << 10;
/// Limit on concurrent control connections.
const CLIENTS: usize = 16;
/// Batches of frames to take from one machine before serving the others.
const MAX_BATCHES: usize = 4;
/// Events fetched per `epoll_wait` call.
const EVENTS: usize = 64;

#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Number of ports, up to [`MAX_SIZE`].
    pub size: usize,
    /// Seed for fault injection. Chosen at random if `None`.
    pub seed: Option<u64>,
}

/// A change in a port's connection, for logging.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Connected {
        port: usize,
        machine: Machine,
    },
    Disconnected {
        port: usize,
        /// The reason for the disconnect, or `None` if the machine closed the connection.
        reason: Option<String>,
    },
    /// A machine was rejected because all ports are in use.
    NoFreePort(Machine),
    /// accept(2) failed.
    AcceptFailed(String),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connected { port, machine } => write!(f, "port {port}: {machine} is connected"),
            Self::Disconnected { port, reason: None } => write!(f, "port {port}: disconnected"),
            Self::Disconnected { port, reason: Some(error) } => {
                write!(f, "port {port}: disconnected: {error}")
            }
            Self::NoFreePort(machine) => write!(f, "rejected {machine}: no free port (increase --size)"),
            Self::AcceptFailed(error) => write!(f, "cannot accept a connection: {error}"),
        }
    }
}

/// Stops a running switch from any thread.
#[derive(Debug, Clone)]
pub struct Stopper(Arc<OwnedFd>);

impl Stopper {
    pub fn stop(&self) {
        // The write can fail only if the eventfd counter overflows.
        let _ = rustix::io::write(&*self.0, &1u64.to_ne_bytes());
    }
}

/// A switch and its sockets. The socket files are removed on drop.
#[derive(Debug)]
pub struct Server {
    sockets: Sockets,
    switch: Switch,
    start: Instant,
    epoll: Arc<OwnedFd>,
    timer: OwnedFd,
    /// The timer's current deadline.
    alarm: Option<Duration>,
    stop: Stopper,
    links: Vec<Option<Link>>,
    clients: Vec<Option<Client>>,
    buffer: Vec<u8>,
}

/// A machine's connection.
#[derive(Debug)]
enum Link {
    /// Frames are exchanged over the socket.
    Stream { socket: Socket, reader: FrameReader },
    /// Frames are exchanged through virtqueues.
    VhostUser {
        guest: Box<Guest>,
        /// The control connection on which this machine's plug request arrived. Closing it notifies the control client
        /// that the machine has disconnected.
        _control: Option<UnixStream>,
    },
}

/// A connection to a machine that is not yet assigned to a port.
struct NewConnection {
    stream: UnixStream,
    transport: Transport,
}

/// A control connection.
#[derive(Debug)]
struct Client {
    socket: Socket,
    request: Vec<u8>,
    response: Outbox,
}

/// A connection registered with epoll.
#[derive(Debug)]
struct Socket {
    stream: UnixStream,
    token: Token,
    interest: epoll::EventFlags,
}

/// Identifies the source of an epoll event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token {
    Stop,
    Timer,
    Machines,
    Control,
    Client(usize),
    Link(usize),
    /// The guest added receive buffers.
    RxKick(usize),
    /// The guest has frames to transmit.
    TxKick(usize),
}

impl Token {
    fn number(self) -> u64 {
        let number = match self {
            Self::Stop => 0,
            Self::Timer => 1,
            Self::Machines => 2,
            Self::Control => 3,
            Self::Client(index) => 4 + index,
            Self::Link(index) => 4 + CLIENTS + 3 * index,
            Self::RxKick(index) => 5 + CLIENTS + 3 * index,
            Self::TxKick(index) => 6 + CLIENTS + 3 * index,
        };
        number as u64
    }

    fn data(self) -> epoll::EventData {
        epoll::EventData::new_u64(self.number())
    }

    fn from_data(data: epoll::EventData) -> Self {
        match data.u64() as usize {
            0 => Self::Stop,
            1 => Self::Timer,
            2 => Self::Machines,
            3 => Self::Control,
            n if n < 4 + CLIENTS => Self::Client(n - 4),
            n => {
                let index = (n - 4 - CLIENTS) / 3;
                [Self::Link, Self::RxKick, Self::TxKick][(n - 4 - CLIENTS) % 3](index)
            }
        }
    }
}

impl Socket {
    fn new(epoll: impl AsFd, stream: UnixStream, token: Token) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let interest = epoll::EventFlags::IN;
        epoll::add(epoll, &stream, token.data(), interest)?;
        Ok(Self { stream, token, interest })
    }

    fn watch(&mut self, epoll: impl AsFd, interest: epoll::EventFlags) -> io::Result<()> {
        if self.interest != interest {
            epoll::modify(epoll, &self.stream, self.token.data(), interest)?;
            self.interest = interest;
        }
        Ok(())
    }
}

impl Server {
    /// Creates the sockets. Machines can connect immediately, but frames are only forwarded by [`Server::run`].
    ///
    /// # Errors
    /// Fails if a switch is already running at `socket`, or the socket cannot be created.
    pub fn bind(socket: &Path, options: Options) -> Result<Self, SwitchError> {
        let seed = match options.seed {
            Some(seed) => seed,
            None => random_seed()?,
        };
        let sockets = Sockets::create(socket)?;
        let epoll = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC).map_err(io::Error::from)?);
        let timer =
            timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC).map_err(io::Error::from)?;
        let stop = Arc::new(eventfd(0, EventfdFlags::CLOEXEC).map_err(io::Error::from)?);
        let (level, edge) = (epoll::EventFlags::IN, epoll::EventFlags::IN | epoll::EventFlags::ET);
        for (fd, token, flags) in [
            (stop.as_fd(), Token::Stop, level),
            (timer.as_fd(), Token::Timer, level),
            // Edge-triggered, so that running out of file descriptors does not cause a busy loop.
            (sockets.machines.as_fd(), Token::Machines, edge),
            (sockets.control.as_fd(), Token::Control, edge),
        ] {
            epoll::add(&epoll, fd, token.data(), flags).map_err(io::Error::from)?;
        }
        let size = options.size.clamp(1, MAX_SIZE);
        Ok(Self {
            sockets,
            switch: Switch::new(size, seed),
            start: Instant::now(),
            epoll,
            timer,
            alarm: None,
            stop: Stopper(stop),
            links: (0..size).map(|_| None).collect(),
            clients: (0..CLIENTS).map(|_| None).collect(),
            buffer: vec![0; READ_BYTES],
        })
    }

    /// Returns the path that machines connect to.
    pub fn socket(&self) -> &Path {
        self.sockets.path()
    }

    pub fn stopper(&self) -> Stopper {
        self.stop.clone()
    }

    /// Forwards frames until stopped. An error on one connection closes only that connection.
    ///
    /// # Errors
    /// Fails if epoll or the timer fails.
    pub fn run(mut self, mut notify: impl FnMut(Event)) -> Result<(), SwitchError> {
        let mut events = Vec::with_capacity(EVENTS);
        loop {
            match epoll::wait(&self.epoll, spare_capacity(&mut events), None) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(io::Error::from(e).into()),
            }
            for event in events.drain(..) {
                match Token::from_data(event.data) {
                    Token::Stop => return Ok(()),
                    // Delayed frames are delivered below, after all events.
                    Token::Timer => {}
                    Token::Machines => self.accept_machines(&mut notify),
                    Token::Control => self.accept_clients(&mut notify),
                    Token::Link(index) => {
                        let flags = event.flags;
                        if flags.contains(epoll::EventFlags::OUT) {
                            self.write(index, &mut notify);
                        }
                        if flags != epoll::EventFlags::OUT {
                            self.read(index, &mut notify);
                        }
                    }
                    Token::RxKick(index) => self.write(index, &mut notify),
                    Token::TxKick(index) => self.process_tx(index, &mut notify),
                    Token::Client(index) => self.serve(index, &mut notify),
                }
                self.write_ready(&mut notify);
            }
            self.switch.advance(self.start.elapsed());
            self.write_ready(&mut notify);
            self.set_alarm()?;
        }
    }

    fn accept_machines(&mut self, notify: &mut impl FnMut(Event)) {
        while let Some(stream) = accept(&self.sockets.machines, notify) {
            self.plug(NewConnection { stream, transport: Transport::Stream }, None, notify);
        }
    }

    fn plug(
        &mut self,
        plugged: NewConnection,
        control_connection: Option<UnixStream>,
        notify: &mut impl FnMut(Event),
    ) {
        let NewConnection { stream, transport } = plugged;
        let machine = peer::identify(&stream);
        let Some(index) = self.switch.plug(machine.clone()) else {
            notify(Event::NoFreePort(machine));
            return;
        };
        let link = match transport {
            Transport::Stream => Socket::new(&self.epoll, stream, Token::Link(index))
                .map(|socket| Link::Stream { socket, reader: FrameReader::default() }),
            Transport::VhostUser => {
                let epoll = Arc::clone(&self.epoll);
                let kick_tokens = KickTokens {
                    epoll,
                    data: [Token::RxKick(index).number(), Token::TxKick(index).number()],
                };
                epoll::add(&self.epoll, &stream, Token::Link(index).data(), epoll::EventFlags::IN)
                    .map(|()| Link::VhostUser {
                        guest: Box::new(Guest::new(stream, kick_tokens)),
                        _control: control_connection,
                    })
                    .map_err(io::Error::from)
            }
        };
        match link {
            Ok(link) => {
                if let Link::VhostUser { guest, .. } = &link {
                    self.switch.set_format(index, guest.frame_format());
                }
                self.links[index] = Some(link);
                notify(Event::Connected { port: index + 1, machine });
            }
            Err(e) => self.close(index, Some(e.to_string()), notify),
        }
    }

    /// Reads frames or vhost-user messages from a machine's socket.
    fn read(&mut self, index: usize, notify: &mut impl FnMut(Event)) {
        let now = self.start.elapsed();
        let end = match &mut self.links[index] {
            None => return,
            Some(Link::VhostUser { guest, .. }) => match guest.handle_messages() {
                Ok(()) => {
                    self.switch.set_format(index, guest.frame_format());
                    // A message may have started a virtqueue.
                    self.process_tx(index, notify);
                    return self.write(index, notify);
                }
                Err(error) => Some(disconnect_reason(&error)),
            },
            Some(Link::Stream { socket, reader }) => match socket.stream.read(&mut self.buffer) {
                Ok(0) => Some(None),
                Ok(n) => {
                    let take = |frame: &[u8]| self.switch.receive(index, frame, now);
                    reader.read(&self.buffer[..n], take).err().map(|e| Some(e.to_string()))
                }
                Err(e) if matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => None,
                Err(e) => Some(Some(e.to_string())),
            },
        };
        if let Some(error) = end {
            self.close(index, error, notify);
        }
    }

    /// Processes a machine's transmit queue.
    fn process_tx(&mut self, index: usize, notify: &mut impl FnMut(Event)) {
        for _ in 0..MAX_BATCHES {
            let Some(Link::VhostUser { guest, .. }) = &mut self.links[index] else { return };
            let now = self.start.elapsed();
            let taken = guest.process_tx(&mut self.buffer, |header, frame| {
                self.switch.receive_offloaded(index, header, frame, now);
            });
            self.write_ready(notify);
            match taken {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => return self.close(index, disconnect_reason(&error), notify),
            }
        }
        if let Some(Link::VhostUser { guest, .. }) = &self.links[index] {
            guest.reschedule_tx();
        }
    }

    /// Flushes the ports that have new frames, skipping sockets that are known to be full.
    fn write_ready(&mut self, notify: &mut impl FnMut(Event)) {
        while let Some(index) = self.switch.take_ready() {
            let is_full = matches!(
                &self.links[index],
                Some(Link::Stream { socket, .. }) if socket.interest != epoll::EventFlags::IN
            );
            if !is_full {
                self.write(index, notify);
            }
        }
    }

    /// Sends as many queued frames as the machine accepts.
    fn write(&mut self, index: usize, notify: &mut impl FnMut(Event)) {
        let outbox = self.switch.outbox(index);
        let error = match &mut self.links[index] {
            None => return,
            Some(Link::VhostUser { guest, .. }) => match guest.process_rx(outbox) {
                Ok(dropped) => return self.switch.count_dropped(index, dropped),
                Err(error) => disconnect_reason(&error),
            },
            Some(Link::Stream { socket, .. }) => {
                let written = outbox.write_to(&socket.stream).and_then(|()| {
                    let waits =
                        if outbox.is_empty() { epoll::EventFlags::empty() } else { epoll::EventFlags::OUT };
                    socket.watch(&self.epoll, epoll::EventFlags::IN | waits)
                });
                match written {
                    Ok(()) => return,
                    Err(e) => Some(e.to_string()),
                }
            }
        };
        self.close(index, error, notify);
    }

    fn close(&mut self, index: usize, error: Option<String>, notify: &mut impl FnMut(Event)) {
        self.links[index] = None;
        self.switch.unplug(index);
        notify(Event::Disconnected { port: index + 1, reason: error });
    }

    fn accept_clients(&mut self, notify: &mut impl FnMut(Event)) {
        while let Some(stream) = accept(&self.sockets.control, notify) {
            // Close the connection if there are too many clients.
            let Some(index) = self.clients.iter().position(Option::is_none) else { continue };
            let socket = Socket::new(&self.epoll, stream, Token::Client(index));
            let client = |socket| Client { socket, request: Vec::new(), response: Outbox::default() };
            self.clients[index] = socket.ok().map(client);
        }
    }

    /// Processes a client's requests, and disconnects it on a protocol error.
    fn serve(&mut self, index: usize, notify: &mut impl FnMut(Event)) {
        let Some(client) = &mut self.clients[index] else { return };
        let mut machines = Vec::new();
        if !client.process(&self.epoll, &mut self.switch, self.start, &mut machines).unwrap_or(false) {
            self.clients[index] = None;
        }
        for plugged in machines {
            let control_connection = match plugged.transport {
                Transport::Stream => None,
                // The response has been sent, so free the client slot and keep the connection with the port.
                Transport::VhostUser => self.clients[index].take().and_then(|client| {
                    epoll::delete(&self.epoll, &client.socket.stream).ok()?;
                    Some(client.socket.stream)
                }),
            };
            self.plug(plugged, control_connection, notify);
        }
    }

    /// Arms the timer for the next delayed frame. epoll's own timeout has only millisecond resolution.
    fn set_alarm(&mut self) -> io::Result<()> {
        let next = self.switch.next_arrival();
        if self.alarm == next {
            return Ok(());
        }
        // Zero would turn the timer off.
        let wait = next.map(|at| at.saturating_sub(self.start.elapsed()).max(Duration::from_nanos(1)));
        let wait = wait.unwrap_or_default();
        let it_value = Timespec { tv_sec: wait.as_secs() as i64, tv_nsec: wait.subsec_nanos().into() };
        let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &Itimerspec { it_interval, it_value })?;
        self.alarm = next;
        Ok(())
    }
}

impl Client {
    /// Handles a client's requests in order. Each request is started only after the previous response has been written.
    /// Adds newly connected machines to `machines`. Returns `false` if the connection should be closed.
    fn process(
        &mut self,
        epoll: impl AsFd,
        switch: &mut Switch,
        start: Instant,
        machines: &mut Vec<NewConnection>,
    ) -> io::Result<bool> {
        let mut has_read = false;
        loop {
            self.response.write_to(&self.socket.stream)?;
            if !self.response.is_empty() {
                self.socket.watch(epoll, epoll::EventFlags::OUT)?;
                return Ok(true);
            }
            if let Some(end) = self.request.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.request.drain(..=end).collect();
                let plug = |socket: &Path, transport| {
                    machines.push(NewConnection { stream: peer::connect_machine(socket)?, transport });
                    Ok(())
                };
                let response = control::handle_request(switch, &line, start.elapsed(), plug);
                self.response.push(&control::line(&response)?);
                continue;
            }
            if has_read {
                self.socket.watch(epoll, epoll::EventFlags::IN)?;
                return Ok(self.request.len() < MAX_REQUEST_BYTES);
            }
            let mut bytes = [0; MAX_REQUEST_BYTES];
            match self.socket.stream.read(&mut bytes) {
                Ok(0) => return Ok(false),
                Ok(n) => self.request.extend_from_slice(&bytes[..n]),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(e) => return Err(e),
            }
            has_read = true;
        }
    }
}

/// Returns the reason to log for a vhost-user disconnect, or `None` for a normal close.
fn disconnect_reason(error: &VhostError) -> Option<String> {
    (!matches!(error, VhostError::Closed)).then(|| error.to_string())
}

/// Accepts the next pending connection, if any.
fn accept(listener: &UnixListener, notify: &mut impl FnMut(Event)) -> Option<UnixStream> {
    loop {
        match listener.accept() {
            Ok((stream, _)) => return Some(stream),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return None,
            Err(e) if matches!(e.kind(), io::ErrorKind::Interrupted | io::ErrorKind::ConnectionAborted) => {}
            Err(e) => {
                notify(Event::AcceptFailed(e.to_string()));
                return None;
            }
        }
    }
}

fn random_seed() -> io::Result<u64> {
    // A 32-bit seed is short enough to type, and every JSON parser reads it without losing precision.
    Ok(u32::from_ne_bytes(stead_os::random()?).into())
}
