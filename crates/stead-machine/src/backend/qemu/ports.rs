//! Connects a machine's NICs to their switches when QEMU starts, and reconnects them after a switch restarts.
//!
//! QEMU listens, and the switch connects to it. With the `stream` transport, the machine can start without a switch.
//! With `vhost-user`, QEMU does not start until a client has connected.

use std::{mem, path::PathBuf, time::Duration};
use stead_os::{chain, note, poll::Poller};
use stead_switch::{SwitchError, control, control::Transport, vhost::NullBackend};
use tokio::{
    io::AsyncReadExt,
    net::UnixStream,
    task::{JoinSet, spawn_blocking},
    time::timeout,
};

/// The timeout for a request to a switch. A switch normally responds before it forwards the next frame, but can be slow
/// on an overloaded host.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for QEMU to listen after it starts. This normally takes milliseconds, but can take much longer on
/// an overloaded host.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to keep retrying once the socket file exists. QEMU creates the file shortly before it listens on it.
const LISTEN_TIMEOUT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A NIC that listens for a connection from a switch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Port {
    /// The netdev ID.
    pub id: String,
    /// The switch's socket.
    pub switch: PathBuf,
    /// The socket on which QEMU listens.
    pub machine: PathBuf,
    pub transport: Transport,
}

impl Port {
    /// Requests that the switch connect to this NIC. With `vhost-user`, the returned connection closes when the switch
    /// disconnects from the machine.
    async fn connect(&self) -> Result<std::os::unix::net::UnixStream, SwitchError> {
        let Self { switch, machine, transport, .. } = self.clone();
        let late = || SwitchError::InvalidResponse(self.switch.clone(), std::io::ErrorKind::TimedOut.into());
        let plugged = spawn_blocking(move || control::plug(&switch, &machine, transport));
        timeout(TIMEOUT, plugged).await.map_err(|_| late())?.unwrap_or_else(|_| Err(late()))
    }
}

/// The switch ports of one machine.
#[derive(Debug, Default)]
pub(super) struct Ports {
    /// Ports that are not connected to a switch.
    unplugged: Vec<Port>,
    /// Connected `stream` ports. QEMU reports when they disconnect.
    plugged: Vec<Port>,
    /// One task per connected `vhost-user` port, which returns the port when the switch disconnects.
    watched: JoinSet<Port>,
    /// Placeholder clients that let QEMU start while a switch is unavailable.
    placeholders: Vec<NullBackend>,
}

impl Ports {
    /// Adds a port that is not yet connected.
    pub(super) fn add(&mut self, port: Port) {
        self.unplugged.push(port);
    }

    /// Connects the `vhost-user` ports, because QEMU does not start until they are connected. If a port's switch is
    /// unavailable, a placeholder client connects instead.
    pub(super) async fn connect_at_start(&mut self) {
        let startup = Poller::new(START_TIMEOUT, POLL_INTERVAL);
        for port in mem::take(&mut self.unplugged) {
            if port.transport == Transport::Stream {
                self.unplugged.push(port);
                continue;
            }
            while !port.machine.exists() && startup.wait().await {}
            let listening = Poller::new(LISTEN_TIMEOUT, POLL_INTERVAL);
            let plugged = loop {
                match port.connect().await {
                    Err(_) if listening.wait().await => {}
                    plugged => break plugged,
                }
            };
            match plugged {
                Ok(connection) => self.watch(port, connection),
                Err(e) => {
                    note(format_args!("an interface is waiting for its switch: {}", chain(&e)));
                    self.placeholders.extend(NullBackend::connect(&port.machine));
                    self.unplugged.push(port);
                }
            }
        }
    }

    /// Disconnects the placeholders once QEMU has started.
    pub(super) fn drop_placeholders(&mut self) {
        self.placeholders.clear();
    }

    pub(super) fn has_unplugged(&self) -> bool {
        !self.unplugged.is_empty()
    }

    /// Tries once to reconnect each disconnected port.
    pub(super) async fn reconnect(&mut self) {
        for port in mem::take(&mut self.unplugged) {
            match port.connect().await {
                Ok(_) if port.transport == Transport::Stream => self.plugged.push(port),
                Ok(connection) => self.watch(port, connection),
                Err(_) => self.unplugged.push(port),
            }
        }
    }

    fn watch(&mut self, port: Port, connection: std::os::unix::net::UnixStream) {
        self.watched.spawn(async move {
            let connection = connection.set_nonblocking(true).and_then(|()| UnixStream::from_std(connection));
            if let Ok(mut connection) = connection {
                // The switch sends no data, so the read returns only when the connection closes.
                let _ = connection.read(&mut [0]).await;
            }
            port
        });
    }

    /// Marks a `stream` port as disconnected. Called when QEMU reports the disconnection.
    pub(super) fn mark_disconnected(&mut self, id: &str) {
        self.unplugged.extend(self.plugged.extract_if(.., |port| port.id == id));
    }

    /// Waits until a `vhost-user` port disconnects.
    pub(super) async fn next_disconnect(&mut self) {
        match self.watched.join_next().await {
            Some(port) => self.unplugged.extend(port),
            None => std::future::pending().await,
        }
    }
}
