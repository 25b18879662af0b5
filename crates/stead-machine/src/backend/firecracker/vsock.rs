//! The host side of a node's vsock services: forwards a loopback port to the agent, and keeps the node's clock right.
//!
//! Firecracker exposes vsock as a Unix socket. It has no real-time clock on x86-64, so a node
//! cannot notice by itself that it was suspended.

use super::api;
use crate::{MachineError, machine::Machine};
use rustix::time::{ClockId, clock_gettime};
use std::{io, path::PathBuf, sync::Arc, time::Duration};
use stead_agent::vsock::{Service, send_time};
use stead_http::{
    proxy::{OnFailure, forward_stream},
    server::accept_loop,
};
use stead_network::passt;
use stead_os::unix_stream;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UnixStream},
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// The limit on forwarded connections; further clients wait.
const MAX_CONNECTIONS: usize = 256;
/// How long the guest may take to accept a connection, or to set its clock.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The length limit of Firecracker's answer to a connection request, `OK PORT`.
const MAX_ANSWER: usize = 32;
/// How often the supervisor checks whether the node's clock must be set.
const CLOCK_INTERVAL: Duration = Duration::from_secs(5);

/// The tasks that serve a node, all stopped on drop.
#[derive(Debug)]
pub(super) struct Services {
    _tasks: JoinSet<()>,
}

impl Services {
    /// Starts the services that `vm` uses. If the machine `is_restored` from a snapshot, its clock is set before the
    /// first connection reaches the agent.
    pub(super) async fn start(vm: &Machine, is_restored: bool) -> Result<Self, MachineError> {
        let mut tasks = JoinSet::new();
        let Some(socket) = api::vsock(vm).filter(|_| vm.node.is_some()) else {
            return Ok(Self { _tasks: tasks });
        };
        let clock_set = Mutex::new((!is_restored).then(host_suspended_s));
        let node = Arc::new(Node { socket: vm.dir.join(socket), clock_set });
        for &port in api::agent_ports(vm) {
            passt::check_ports_free(&[port]).await?;
            let listener = TcpListener::bind(port.listen).await;
            let listener = listener.map_err(|source| MachineError::Publish { port, source })?;
            tasks.spawn(Arc::clone(&node).forward(listener));
        }
        tasks.spawn(async move {
            loop {
                sleep(CLOCK_INTERVAL).await;
                node.correct_clock().await;
            }
        });
        Ok(Self { _tasks: tasks })
    }
}

#[derive(Debug)]
struct Node {
    socket: PathBuf,
    /// The value of [`host_suspended_s`] when the node's clock was last right, or `None` if it is known to be wrong.
    clock_set: Mutex<Option<i64>>,
}

impl Node {
    async fn forward(self: Arc<Self>, listener: TcpListener) {
        let serving = accept_loop(&listener, MAX_CONNECTIONS, |client, _| {
            let node = Arc::clone(&self);
            async move {
                // Connect first. Once the agent listens, the clock service does too.
                let agent = node.connect(Service::Agent).await;
                if agent.is_ok() {
                    node.correct_clock().await;
                }
                forward_stream(client, agent, OnFailure::Reset).await;
            }
        });
        match serving.await {}
    }

    /// Sets the node's clock if the machine or the host has been suspended. After a failure, the next call tries again:
    /// the node may still be booting.
    async fn correct_clock(&self) {
        let mut clock_set = self.clock_set.lock().await;
        let now = host_suspended_s();
        // The value can differ by one because of rounding.
        if clock_set.is_some_and(|then| now - then <= 1) {
            return;
        }
        let set = async { send_time(self.connect(Service::Clock).await?).await };
        *clock_set = timeout(TIMEOUT, set).await.is_ok_and(|set| set.is_ok()).then_some(now);
    }

    async fn connect(&self, service: Service) -> io::Result<UnixStream> {
        let mut stream = unix_stream::connect(&self.socket, Instant::now()).await?;
        stream.write_all(format!("CONNECT {}\n", service.port()).as_bytes()).await?;
        // Firecracker closes the connection if the guest does not listen. Read single bytes, because the guest's data
        // follows the answer.
        let answer = async {
            for _ in 0..MAX_ANSWER {
                if stream.read_u8().await? == b'\n' {
                    return Ok(());
                }
            }
            Err(io::Error::from(io::ErrorKind::InvalidData))
        };
        timeout(TIMEOUT, answer).await??;
        Ok(stream)
    }
}

/// Returns for how many seconds the host has been suspended since it booted.
fn host_suspended_s() -> i64 {
    (clock_gettime(ClockId::Boottime) - clock_gettime(ClockId::Monotonic)).tv_sec
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_agent::vsock::receive_time;
    use tokio::{
        io::{AsyncBufReadExt, BufReader},
        net::{TcpStream, UnixListener},
    };

    /// Accepts a connection as Firecracker does, and checks the requested port.
    async fn accept(listener: &UnixListener, service: Service) -> BufReader<UnixStream> {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut request = String::new();
        stream.read_line(&mut request).await.unwrap();
        assert_eq!(request, format!("CONNECT {}\n", service.port()));
        stream
    }

    #[tokio::test(flavor = "current_thread")]
    async fn clock_is_set_once_before_the_agent_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("v");
        let firecracker = UnixListener::bind(&socket).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(Arc::new(Node { socket, clock_set: Mutex::new(None) }).forward(listener));

        let mut refused = TcpStream::connect(address).await.unwrap();
        drop(accept(&firecracker, Service::Agent).await);
        assert!(refused.read_u8().await.is_err());

        for sets_clock in [true, false] {
            let mut client = TcpStream::connect(address).await.unwrap();
            let mut agent = accept(&firecracker, Service::Agent).await;
            agent.write_all(b"OK 1073741824\nA").await.unwrap();
            if sets_clock {
                let mut clock = accept(&firecracker, Service::Clock).await;
                clock.write_all(b"OK 1073741825\n").await.unwrap();
                receive_time(clock, |time| assert!(!time.is_zero())).await.unwrap();
            }
            assert_eq!(client.read_u8().await.unwrap(), b'A');
        }
    }
}
