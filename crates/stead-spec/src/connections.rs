//! The request and the results of `stead-node connections`, which opens connections from a node and reports on each.
//!
//! The request is the program's one argument, and each [`Event`] is a line of its output. Both are JSON.

use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};

/// The start of the command that runs the program on a node.
pub const COMMAND: [&str; 2] = ["/proc/1/exe", "connections"];
/// The most connections that are open at the same time.
pub const MAX_OPEN: u32 = 10_000;
/// A traced TCP connection announces this maximum segment size plus its number. Its SYN has no payload that could be marked, and
/// other programs announce at least 1,220.
pub const TRACE_SEGMENT_SIZE: u16 = 200;
pub const MAX_TRACED: u32 = 1000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub to: SocketAddr,
    pub udp: bool,
    /// The time limit for connecting and getting an answer, and for each later answer.
    pub timeout_us: u64,
    pub mode: Mode,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Open `count` connections, and close each after its answer.
    Count { count: u32 },
    /// Keep `count` connections open for this long. A broken one is not replaced.
    Hold { count: u32, for_us: u64 },
    /// Until the program is killed, keep `count` connections open, and also open ten new ones per second.
    Workload { count: u32 },
    /// Open `count` connections whose first packets a capture can recognise. A datagram contains `mark`, its number and a dot.
    Trace { count: u32, mark: String },
    /// Exit with 0 if the address belongs to this node, and with 1 if not. Nothing is sent.
    IsLocal,
}

/// What has happened to a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The connection's number, from 1.
    pub number: u32,
    /// The time since the program started.
    pub at_us: u64,
    pub state: State,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// A workload has begun to open the connection.
    Started,
    Answered(Answer),
    /// The connection never got an answer, for this reason.
    Failed(String),
    /// A held connection stopped working. Its last answer came at `last_answer_us`.
    Broken {
        error: String,
        last_answer_us: u64,
    },
    /// A traced connection is being opened from this source port. The event is repeated if a reply comes.
    Traced {
        port: u16,
        reply: Reply,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The first line of the server's answer, which is its name if it is Stead's toolbox.
    pub backend: String,
    /// The client's address as the server saw it, if the server reports that.
    pub source: Option<IpAddr>,
}

/// How the destination replied to a traced connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Accepted,
    Refused,
    None,
}

impl Request {
    /// Returns the command that performs this request on a node.
    pub fn command(&self) -> Vec<String> {
        COMMAND.iter().map(|word| (*word).to_owned()).chain([serde_json::json!(self).to_string()]).collect()
    }
}
