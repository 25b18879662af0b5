//! The services that a node offers to its host over vsock, on backends that have no other path to it.
//!
//! The host requests each [`Service`] with a kernel argument. Nodes that predate these services ignore the arguments.

use std::{
    io,
    time::{Duration, SystemTime},
};
use stead_spec::node::AGENT_PORT;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The start of the console message with which a node reports that it cannot serve [`Service::Agent`].
pub const UNAVAILABLE: &str = "the agent cannot listen on vsock";

/// A vsock service of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// The agent API, with the same mutual TLS as over TCP.
    Agent,
    /// Sets the node's clock: see [`send_time`] and [`receive_time`].
    Clock,
}

impl Service {
    pub fn port(self) -> u32 {
        match self {
            Self::Agent => AGENT_PORT.into(),
            Self::Clock => u32::from(AGENT_PORT) + 1,
        }
    }

    /// Returns the kernel argument that requests the service.
    pub fn argument(self) -> &'static str {
        match self {
            Self::Agent => "stead.vsock=agent",
            Self::Clock => "stead.vsock=clock",
        }
    }

    pub fn is_requested(self, command_line: &str) -> bool {
        command_line.split_ascii_whitespace().any(|word| word == self.argument())
    }
}

/// The byte with which the node asks for the time, and later confirms that it has set its clock.
const CLOCK_VERSION: u8 = 1;

/// Performs the host's side of [`Service::Clock`], and returns once the node has set its clock.
///
/// The time is read only after the node has asked for it, so a slow connection setup does not make it stale.
pub async fn send_time(mut node: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    node.read_u8().await?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_err(io::Error::other)?;
    node.write_u64(now.as_micros() as u64).await?;
    node.read_u8().await.map(drop)
}

/// Performs the node's side of [`Service::Clock`]. `set_clock` receives the time since the Unix epoch.
pub async fn receive_time(
    mut host: impl AsyncRead + AsyncWrite + Unpin,
    set_clock: impl FnOnce(Duration),
) -> io::Result<()> {
    host.write_u8(CLOCK_VERSION).await?;
    set_clock(Duration::from_micros(host.read_u64().await?));
    host.write_u8(CLOCK_VERSION).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_requested_by_whole_words() {
        assert!(Service::Clock.is_requested("quiet stead.vsock=clock\n"));
        assert!(!Service::Agent.is_requested("quiet stead.vsock=clock stead.vsock=agents"));
    }

    #[tokio::test]
    async fn node_receives_the_current_time() {
        let (host, node) = tokio::io::duplex(64);
        let before = SystemTime::now() - Duration::from_micros(1);
        let mut received = SystemTime::UNIX_EPOCH;
        tokio::try_join!(send_time(host), receive_time(node, |time| received += time)).unwrap();
        assert!((before..=SystemTime::now()).contains(&received));
    }

    #[tokio::test]
    async fn sending_fails_without_a_confirmation() {
        let (host, mut node) = tokio::io::duplex(64);
        let interrupted = async move {
            node.write_u8(CLOCK_VERSION).await.unwrap();
            node.read_u64().await.unwrap();
        };
        assert!(tokio::join!(send_time(host), interrupted).0.is_err());
    }
}
