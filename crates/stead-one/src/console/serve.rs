//! The console process. It accepts and authenticates VNC clients, runs the command when a client connects, and exits
//! when the instance stops.

use super::{
    Spec,
    keys::Modifiers,
    rfb,
    rfb::{ClientMessage, ResizeStatus, UpdateEncoder},
    screen::{Font, Frame, Screen},
};
use crate::engine::PROJECT;
use rustix::fs::{FlockOperation, flock};
use std::{
    cell::Cell,
    fs,
    fs::File,
    future, io,
    io::Write,
    path::Path,
    rc::Rc,
    time::{Duration, Instant},
};
use stead_http::server::accept_loop;
use stead_incus::{Client, Endpoint, exec::Exec, requests::exec::Command};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    task::LocalSet,
    time::{sleep, timeout},
};

/// Maximum number of simultaneous clients per console.
const MAX_CLIENTS: usize = 8;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A client is disconnected if a write to it blocks for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum interval between updates. A higher frame rate would not be visible.
const FRAME_INTERVAL: Duration = Duration::from_millis(20);
/// Each failed login adds this much delay to the next attempt, up to [`MAX_PENALTY`].
const PENALTY: Duration = Duration::from_secs(1);
const MAX_PENALTY: Duration = Duration::from_secs(8);
/// How often to poll the instance's state. The console exits only after [`MAX_MISSES`] consecutive polls find the
/// instance stopped, so a restart of the instance does not end it.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const MAX_MISSES: u32 = 3;
/// The range of widths and heights that a client may request, in pixels.
const SIZES: std::ops::RangeInclusive<u16> = 80..=4096;

/// An event that a client task sends to the terminal task.
enum Input {
    Connected,
    Keys(Vec<u8>),
    Resize(u16, u16),
}

/// The terminal state that is broadcast to all clients.
#[derive(Clone)]
struct SharedState {
    frame: Rc<Frame>,
    application_keys: bool,
    /// Incremented to disconnect all clients.
    disconnects: u32,
    /// Incremented each time a resize request is applied.
    resizes: u32,
}

/// Runs the console that is configured in `directory`, until the instance stops or the process receives SIGTERM.
///
/// # Errors
/// Fails if the lock or configuration file is unusable, or if the port is already in use.
pub fn serve(directory: &Path) -> io::Result<()> {
    let mut lock = File::options().write(true).create(true).truncate(false).open(directory.join("lock"))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
    lock.set_len(0)?;
    write!(lock, "{}", std::process::id())?;
    let spec: Spec = stead_core::format::decode(fs::read(directory.join("spec.json"))?)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = LocalSet::new().block_on(&runtime, console(spec));
    // Do not wait for blocking tasks: a hung DNS lookup or file read must not keep the process alive.
    runtime.shutdown_background();
    drop(lock);
    result
}

async fn console(spec: Spec) -> io::Result<()> {
    let spec = Rc::new(spec);
    let listener = TcpListener::bind((spec.listen, spec.port)).await.map_err(|e| {
        io::Error::new(e.kind(), format!("cannot listen on {}:{}: {e}", spec.listen, spec.port))
    })?;
    let mut terminate = signal(SignalKind::terminate())?;
    let client = Client::discover(Endpoint::Unix(spec.socket.clone())).await.map_err(io::Error::other)?;
    // The parent process waits for this byte and does not read any further output.
    io::stdout().write_all(b"+").and_then(|()| io::stdout().flush())?;

    let screen = Screen::new(spec.width, spec.height);
    let first =
        SharedState { frame: Rc::new(screen.frame()), application_keys: false, disconnects: 0, resizes: 0 };
    let (state_sender, state) = watch::channel(first);
    let (input, inputs) = mpsc::channel(256);
    let run = tokio::task::spawn_local(run_terminal(
        Rc::clone(&spec),
        client.clone(),
        screen,
        inputs,
        state_sender,
    ));
    let accept = accept(listener, Rc::clone(&spec), input, state);
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        () = wait_until_stopped(&client, &spec.instance) => Ok(()),
        ended = accept => ended,
        _ = run => Ok(()),
    }
}

/// Waits until the instance has been stopped for [`MAX_MISSES`] consecutive polls.
async fn wait_until_stopped(client: &Client, instance: &str) {
    let mut misses = 0;
    while misses < MAX_MISSES {
        sleep(POLL_INTERVAL).await;
        match client.instance_state(PROJECT, instance).await {
            Ok(state) if state.status != "Stopped" => misses = 0,
            // Ignore unanswered polls, because the engine may be restarting.
            Err(error) if error.is_unreachable() => {}
            _ => misses += 1,
        }
    }
}

async fn accept(
    listener: TcpListener,
    spec: Rc<Spec>,
    input: mpsc::Sender<Input>,
    state: watch::Receiver<SharedState>,
) -> io::Result<()> {
    let clients = Rc::new(Cell::new(0_usize));
    let penalty = Rc::new(Cell::new(Duration::ZERO));
    // The client tasks share `Rc` state, so they are spawned on this thread instead of by the accept loop.
    let start_client = |socket, _| {
        if clients.get() >= MAX_CLIENTS {
            return future::ready(());
        }
        clients.set(clients.get() + 1);
        let (clients, penalty) = (Rc::clone(&clients), Rc::clone(&penalty));
        let (spec, input, state) = (Rc::clone(&spec), input.clone(), state.clone());
        tokio::task::spawn_local(async move {
            // An error closes only this client's connection.
            if let Err(error) = serve_client(socket, &spec, &penalty, input, state).await {
                stead_os::note(format_args!("VNC client disconnected: {error}"));
            }
            clients.set(clients.get() - 1);
        });
        future::ready(())
    };
    match accept_loop(&listener, usize::MAX, start_client).await {}
}

async fn serve_client(
    mut socket: TcpStream,
    spec: &Spec,
    penalty: &Cell<Duration>,
    input: mpsc::Sender<Input>,
    mut state: watch::Receiver<SharedState>,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let limit = HANDSHAKE_TIMEOUT + MAX_PENALTY;
    timeout(limit, handshake(&mut socket, spec, penalty)).await.map_err(|_| io::ErrorKind::TimedOut)??;
    let closed = || io::Error::from(io::ErrorKind::BrokenPipe);
    input.send(Input::Connected).await.map_err(|_| closed())?;
    let init = rfb::server_init(state.borrow().frame.size(), &spec.instance);
    send(&mut socket, &init).await?;

    let (mut encoder, font, mut modifiers) =
        (UpdateEncoder::default(), Font::default(), Modifiers::default());
    let mut bytes = Vec::new();
    let mut update_requested = false;
    let mut last = Instant::now() - FRAME_INTERVAL;
    let disconnects = state.borrow().disconnects;
    // The value of `resizes` when this client requested a resize. The request is complete once the counter changes.
    let mut pending_resize: Option<u32> = None;
    loop {
        if pending_resize.is_some_and(|before| before != state.borrow().resizes) {
            encoder.set_resize_status(ResizeStatus::Success);
            pending_resize = None;
        }
        if update_requested && last.elapsed() >= FRAME_INTERVAL {
            let picture = Rc::clone(&state.borrow_and_update().frame);
            if let Some(update) = encoder.update(&picture, &font) {
                send(&mut socket, &update).await?;
                update_requested = false;
                last = Instant::now();
            }
        }
        tokio::select! {
            read = socket.read_buf(&mut bytes) => {
                if read? == 0 {
                    return Ok(());
                }
                while let Some(message) = rfb::parse_message(&mut bytes).map_err(io::Error::other)? {
                    match message {
                        ClientMessage::SetPixelFormat(format) => encoder.set_format(format),
                        ClientMessage::SetEncodings(encodings) => encoder.set_encodings(&encodings),
                        ClientMessage::FramebufferUpdateRequest { incremental } => {
                            if !incremental {
                                encoder.invalidate();
                            }
                            update_requested = true;
                        }
                        ClientMessage::KeyEvent { key, down } => {
                            let typed = modifiers.handle_key(key, down, state.borrow().application_keys);
                            if !typed.is_empty() {
                                input.send(Input::Keys(typed)).await.map_err(|_| closed())?;
                            }
                        }
                        ClientMessage::SetDesktopSize { width, height } if SIZES.contains(&width) && SIZES.contains(&height) => {
                            pending_resize = Some(state.borrow().resizes);
                            input.send(Input::Resize(width, height)).await.map_err(|_| closed())?;
                        }
                        ClientMessage::SetDesktopSize { .. } => encoder.set_resize_status(ResizeStatus::InvalidLayout),
                        ClientMessage::Ignored => {}
                    }
                }
            }
            changed = state.changed() => {
                changed.map_err(|_| closed())?;
                if state.borrow().disconnects != disconnects {
                    return Ok(());
                }
            }
            () = sleep(FRAME_INTERVAL), if update_requested && last.elapsed() < FRAME_INTERVAL => {}
        }
    }
}

async fn send(socket: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    timeout(SEND_TIMEOUT, socket.write_all(bytes)).await.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Performs the handshake up to and including ClientInit. If a password is set, the client must authenticate.
async fn handshake(socket: &mut TcpStream, spec: &Spec, penalty: &Cell<Duration>) -> io::Result<()> {
    let refuse = |reason: &str| io::Error::new(io::ErrorKind::PermissionDenied, reason.to_owned());
    socket.write_all(rfb::VERSION).await?;
    let mut greeting = [0; 12];
    socket.read_exact(&mut greeting).await?;
    let minor =
        rfb::minor_version(&greeting).ok_or_else(|| refuse("the greeting is not an RFB version string"))?;
    let kind = if spec.password.is_some() { rfb::SECURITY_VNC } else { rfb::SECURITY_NONE };
    if minor == 3 {
        socket.write_all(&u32::from(kind).to_be_bytes()).await?;
    } else {
        socket.write_all(&[1, kind]).await?;
        let chosen = socket.read_u8().await?;
        if chosen != kind {
            return Err(refuse("the client selected a security type that the server did not offer"));
        }
    }
    if let Some(password) = &spec.password {
        let challenge = stead_os::random::<16>()?;
        socket.write_all(&challenge).await?;
        let mut response = [0; 16];
        socket.read_exact(&mut response).await?;
        sleep(penalty.get()).await;
        if !rfb::constant_time_eq(&response, &rfb::response(password, &challenge)) {
            penalty.set((penalty.get() + PENALTY).min(MAX_PENALTY));
            socket.write_all(&1_u32.to_be_bytes()).await?;
            if minor == 8 {
                let reason = b"wrong password";
                socket.write_all(&(reason.len() as u32).to_be_bytes()).await?;
                socket.write_all(reason).await?;
            }
            return Err(refuse("wrong password"));
        }
        penalty.set(Duration::ZERO);
        socket.write_all(&0_u32.to_be_bytes()).await?;
    } else if minor == 8 {
        socket.write_all(&0_u32.to_be_bytes()).await?;
    }
    // Ignore the shared flag in ClientInit: other clients always stay connected.
    socket.read_u8().await.map(drop)
}

/// Runs the terminal: starts the command on demand and publishes each new frame to the clients.
async fn run_terminal(
    spec: Rc<Spec>,
    client: Client,
    mut screen: Screen,
    mut inputs: mpsc::Receiver<Input>,
    state_sender: watch::Sender<SharedState>,
) {
    let (mut width, mut height) = (spec.width, spec.height);
    let mut ended = false;
    let publish = |screen: &Screen| {
        state_sender.send_modify(|state| {
            state.frame = Rc::new(screen.frame());
            state.application_keys = screen.application_keys();
        });
    };
    let resized = |screen: &Screen| {
        publish(screen);
        state_sender.send_modify(|state| state.resizes = state.resizes.wrapping_add(1));
    };
    let idle = if spec.timeout_s == 0 { Duration::MAX } else { Duration::from_secs(spec.timeout_s.into()) };
    loop {
        // Wait for a client to connect or, if the previous command has exited, for a key press.
        match inputs.recv().await {
            None => return,
            Some(Input::Resize(w, h)) => {
                (width, height) = (w, h);
                screen.resize(w, h);
                resized(&screen);
                continue;
            }
            Some(Input::Connected) if ended => continue,
            Some(Input::Connected | Input::Keys(_)) => {}
        }
        screen = Screen::new(width, height);
        let command = Command {
            argv: spec.command.clone(),
            environment: [("TERM".to_owned(), "xterm-256color".to_owned())].into(),
            terminal: Some(screen.cells()),
            ..Command::default()
        };
        let size = (&mut width, &mut height);
        let reason = match client.exec(PROJECT, &spec.instance, &command).await {
            Ok(exec) => {
                match run_session(exec, &mut screen, &mut inputs, size, idle, (&publish, &resized)).await {
                    SessionEnd::Exited => "the command exited".to_owned(),
                    SessionEnd::Idle => {
                        // Disconnect all clients. The next client starts a new session.
                        state_sender.send_modify(|state| state.disconnects += 1);
                        ended = false;
                        continue;
                    }
                    SessionEnd::Closed => return,
                }
            }
            Err(error) => format!("cannot run the command: {error}"),
        };
        // Require a key press, or a client that reconnects automatically would restart the command in a loop.
        ended = true;
        screen.print(format!("\r\n[{reason}; press a key to restart it]\r\n").as_bytes());
        publish(&screen);
    }
}

/// The reason a terminal session finished.
enum SessionEnd {
    Exited,
    Idle,
    Closed,
}

async fn run_session(
    exec: Exec,
    screen: &mut Screen,
    inputs: &mut mpsc::Receiver<Input>,
    size: (&mut u16, &mut u16),
    idle: Duration,
    (publish, resized): (&impl Fn(&Screen), &impl Fn(&Screen)),
) -> SessionEnd {
    let Exec { mut stdin, mut stdout, mut control, .. } = exec;
    publish(screen);
    let mut typed = Instant::now();
    loop {
        let left = idle.saturating_sub(typed.elapsed());
        tokio::select! {
            output = stdout.next() => match output {
                Ok(Some(bytes)) => {
                    let reply = screen.print(&bytes);
                    publish(screen);
                    if !reply.is_empty() && stdin.write(reply.into()).await.is_err() {
                        return SessionEnd::Exited;
                    }
                }
                Ok(None) | Err(_) => return SessionEnd::Exited,
            },
            input = inputs.recv() => match input {
                None => return SessionEnd::Closed,
                Some(Input::Connected) => {}
                Some(Input::Keys(bytes)) => {
                    typed = Instant::now();
                    if stdin.write(bytes.into()).await.is_err() {
                        return SessionEnd::Exited;
                    }
                }
                Some(Input::Resize(width, height)) => {
                    (*size.0, *size.1) = (width, height);
                    screen.resize(width, height);
                    resized(screen);
                    let (columns, rows) = screen.cells();
                    if control.resize(columns, rows).await.is_err() {
                        return SessionEnd::Exited;
                    }
                }
            },
            // On idle timeout, returning drops the control connection, and the engine then stops the command.
            () = sleep(left.min(Duration::from_secs(1 << 20))) => {
                if typed.elapsed() >= idle {
                    return SessionEnd::Idle;
                }
            }
        }
    }
}
