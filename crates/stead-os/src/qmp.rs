//! A client for the QEMU Machine Protocol (QMP), which qemu-storage-daemon also uses.
//!
//! QMP is line-delimited JSON over a Unix socket: a greeting, `qmp_capabilities`, and then commands, responses and
//! events. Only the commands that Stead uses are defined here. Callers interpret the events.
//!
//! The `qapi` crate is not used because its build script generates code for all 25,000 lines of QEMU's schema.

use crate::{PathError, unix_stream};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::{HashMap, VecDeque},
    io,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Notify, oneshot},
    task::AbortHandle,
    time::{Instant, timeout, timeout_at},
};

/// Maximum line length. Responses to Stead's commands are much shorter.
const MAX_LINE_BYTES: usize = 1 << 20;
/// Maximum number of unread events. The oldest are dropped first.
const MAX_EVENTS: usize = 256;

/// An error from communicating with QEMU.
#[derive(Debug, thiserror::Error)]
pub enum QmpError {
    #[error(transparent)]
    Connect(#[from] PathError),
    /// The peer is not a QMP server, or did not send its greeting in time.
    #[error("did not receive a QMP greeting from QEMU: {0}")]
    Greeting(&'static str),
    #[error("the connection to QEMU closed before it responded to {command}")]
    Closed { command: &'static str },
    /// No response arrived in time. QEMU may still execute the command.
    #[error("QEMU did not respond to {command} within {} s", after.as_secs_f32())]
    TimedOut {
        command: &'static str,
        /// The timeout.
        after: Duration,
    },
    /// QEMU returned an error.
    #[error("QEMU rejected {command}: {refusal}")]
    Rejected { command: &'static str, refusal: ErrorResponse },
    /// The response does not have the expected type.
    #[error("cannot parse QEMU's response to {command}")]
    InvalidResponse {
        command: &'static str,
        #[source]
        source: serde_json::Error,
    },
}

/// The error object in a QMP response.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, thiserror::Error)]
#[error("{desc} ({class})")]
pub struct ErrorResponse {
    /// `GenericError`, `CommandNotFound`, `DeviceNotActive`, `DeviceNotFound` or `KVMMissingCap`.
    pub class: String,
    /// A human-readable description.
    pub desc: String,
}

/// A QMP command. It serializes to the command's `arguments` object.
pub trait Command: Serialize {
    /// The command's name in the protocol.
    const NAME: &'static str;
    /// The type of the `return` value.
    type Response: DeserializeOwned;
}

/// The empty response of a command that returns nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct Done {}

/// Implements [`Command`] from a table of command types, protocol names and response types.
macro_rules! commands {
    ($($command:ident: $name:literal => $response:ty,)+) => {
        $(impl Command for $command {
            const NAME: &'static str = $name;
            type Response = $response;
        })+
    };
}

commands! {
    SystemPowerdown: "system_powerdown" => Done,
    Cont: "cont" => Done,
    QueryStatus: "query-status" => StatusInfo,
    Stop: "stop" => Done,
    Quit: "quit" => Done,
    MigrateSetCapabilities: "migrate-set-capabilities" => Done,
    MigrateSetParameters: "migrate-set-parameters" => Done,
    Migrate: "migrate" => Done,
    MigrateIncoming: "migrate-incoming" => Done,
    QueryMigrate: "query-migrate" => MigrationInfo,
    Balloon: "balloon" => Done,
    BlockResize: "block_resize" => Done,
    BlockSetIoThrottle: "block_set_io_throttle" => Done,
    QueryBlockstats: "query-blockstats" => Vec<BlockStats>,
    QueryChardev: "query-chardev" => Vec<Chardev>,
    ObjectAdd: "object-add" => Done,
    ObjectDel: "object-del" => Done,
    QomGet: "qom-get" => Value,
    QomSet: "qom-set" => Done,
    BlockdevAdd: "blockdev-add" => Done,
    BlockdevDel: "blockdev-del" => Done,
    BlockdevReopen: "blockdev-reopen" => Done,
    NetdevAdd: "netdev_add" => Done,
    NetdevDel: "netdev_del" => Done,
    DeviceAdd: "device_add" => Done,
    DeviceDel: "device_del" => Done,
    Screendump: "screendump" => Done,
    SetLink: "set_link" => Done,
    Capabilities: "qmp_capabilities" => Done,
}

/// Presses the ACPI power button.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct SystemPowerdown {}

/// Resumes a paused VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Cont {}

/// Queries the VM's run state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct QueryStatus {}

/// The response to `query-status`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct StatusInfo {
    /// A `RunState` from QEMU's QAPI schema, such as `running`, or `postmigrate` after the state has been saved.
    pub status: String,
}

/// Pauses the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Stop {}

/// Makes QEMU exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Quit {}

/// Enables or disables migration capabilities.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MigrateSetCapabilities {
    pub capabilities: Vec<MigrationCapability>,
}

/// A migration capability and its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MigrationCapability {
    /// The capability's name. For example, `x-ignore-shared` leaves file-backed memory out of the stream.
    pub capability: &'static str,
    /// Whether to enable it.
    pub state: bool,
}

/// Sets migration parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct MigrateSetParameters {
    /// The bandwidth limit in bytes per second.
    pub max_bandwidth: u64,
}

/// Starts sending the VM's state to a URI.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Migrate {
    /// For example `unix:PATH`.
    pub uri: String,
}

/// Starts receiving a VM's state. QEMU must have been started with `-incoming defer`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MigrateIncoming {
    /// For example `fd:NUMBER`.
    pub uri: String,
}

/// Queries the progress of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct QueryMigrate {}

/// The response to `query-migrate`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct MigrationInfo {
    /// `completed`, `failed`, `cancelled` or an intermediate state. `None` if no migration has started.
    pub status: Option<String>,
    /// The error message of a failed migration.
    pub error_desc: Option<String>,
}

/// Sets the balloon target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Balloon {
    /// The guest's target memory size in bytes.
    pub value: u64,
}

/// Resizes a block device's image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct BlockResize {
    pub node_name: String,
    /// The new size in bytes.
    pub size: u64,
}

/// Sets I/O rate limits on a block device that has no throttle node. 0 means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct BlockSetIoThrottle {
    /// The device's QOM path.
    pub id: String,
    /// Total bytes per second.
    pub bps: u64,
    /// Bytes read per second.
    pub bps_rd: u64,
    /// Bytes written per second.
    pub bps_wr: u64,
    /// Total operations per second.
    pub iops: u64,
    /// Read operations per second.
    pub iops_rd: u64,
    /// Write operations per second.
    pub iops_wr: u64,
}

/// Queries the I/O statistics of all block devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct QueryBlockstats {}

/// The I/O statistics of one block device since the VM started.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct BlockStats {
    pub stats: BlockDeviceStats,
}

/// The byte counters of a block device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct BlockDeviceStats {
    pub rd_bytes: u64,
    pub wr_bytes: u64,
}

/// Lists the character devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct QueryChardev {}

/// A character device, such as a socket that QEMU listens on.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Chardev {
    /// The device's ID.
    pub label: String,
}

/// Reads a property of a QOM object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct QomGet {
    /// The object's QOM path.
    pub path: &'static str,
    pub property: &'static str,
}

/// Sets a property of a QOM object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct QomSet {
    /// The object's QOM path.
    pub path: String,
    pub property: &'static str,
    pub value: Value,
}

/// Creates a QOM object. Takes the same properties as `-object`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct ObjectAdd(pub Value);

/// Removes a QOM object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ObjectDel {
    pub id: String,
}

/// Creates a block node. Takes the same properties as `-blockdev`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct BlockdevAdd(pub Value);

/// Changes the properties of block nodes, such as the node that one is layered on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BlockdevReopen {
    pub options: Vec<Value>,
}

/// Removes a block node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct BlockdevDel {
    pub node_name: String,
}

/// Creates a network backend, the host side of a NIC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct NetdevAdd(pub Value);

/// Removes a network backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NetdevDel {
    pub id: String,
}

/// Hotplugs a device. Takes the same properties as `-device`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct DeviceAdd(pub Value);

/// Requests hot-unplug of a device. QEMU emits `DEVICE_DELETED` once the guest has released it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DeviceDel {
    pub id: String,
}

/// Sets the carrier of a NIC.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct SetLink {
    /// The device's ID.
    pub name: String,
    pub up: bool,
}

/// Saves a screenshot to a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Screendump {
    pub filename: String,
    /// `png` or `ppm`. Requires QEMU 7.1 or later.
    pub format: &'static str,
}

/// Completes capability negotiation. QEMU rejects all other commands until negotiation is complete.
#[derive(Debug, Serialize)]
struct Capabilities {}

/// An asynchronous event from QEMU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// For example `SHUTDOWN` or `GUEST_PANICKED`.
    pub name: String,
    /// The event's data: an object or null.
    pub data: Value,
}

/// A parsed line from QEMU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The first line of a connection.
    Greeting,
    /// The response to a command.
    Response {
        /// The command's ID, or `None` if QEMU could not parse the command.
        id: Option<u64>,
        result: Result<Value, ErrorResponse>,
    },
    Event(Event),
    /// An unrecognised line, which the protocol requires clients to ignore.
    Unknown,
}

/// Parses one line from QEMU.
pub fn parse(line: &[u8]) -> Message {
    #[derive(Deserialize)]
    struct Line {
        #[serde(rename = "QMP")]
        greeting: Option<Value>,
        id: Option<Value>,
        event: Option<String>,
        #[serde(default)]
        data: Value,
        #[serde(default, rename = "return", deserialize_with = "present")]
        response: Option<Value>,
        error: Option<ErrorResponse>,
    }
    /// Distinguishes `"return": null` from a missing key.
    fn present<'de, D: serde::Deserializer<'de>>(d: D) -> Result<Option<Value>, D::Error> {
        Value::deserialize(d).map(Some)
    }
    let Ok(line) = serde_json::from_slice::<Line>(line) else { return Message::Unknown };
    let id = line.id.as_ref().and_then(Value::as_u64);
    match (line.event, line.error, line.response) {
        (Some(name), _, _) => Message::Event(Event { name, data: line.data }),
        (None, Some(refusal), _) => Message::Response { id, result: Err(refusal) },
        (None, None, Some(response)) => Message::Response { id, result: Ok(response) },
        (None, None, None) if line.greeting.is_some() => Message::Greeting,
        (None, None, None) => Message::Unknown,
    }
}

/// A QMP connection. A background task reads from the socket until QEMU closes the connection or the `Qmp` is dropped.
#[derive(Debug)]
pub struct Qmp {
    writer: tokio::sync::Mutex<OwnedWriteHalf>,
    shared: Arc<Shared>,
    reader: AbortHandle,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when an event arrives or the connection closes.
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Commands awaiting a response, by ID. Cleared when the connection closes.
    waiting: HashMap<u64, oneshot::Sender<Result<Value, ErrorResponse>>>,
    next_id: u64,
    events: VecDeque<Event>,
    closed: bool,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Qmp {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Qmp {
    /// Waits for the socket to appear, connects and negotiates capabilities, all within `time_limit`.
    ///
    /// # Errors
    /// Fails if the socket's directory does not exist, nothing listens in time, or the peer is not QEMU.
    pub async fn connect(socket: &Path, time_limit: Duration) -> Result<Self, QmpError> {
        let deadline = Instant::now() + time_limit;
        let stream =
            unix_stream::connect(socket, deadline).await.map_err(PathError::new("connect to", socket))?;
        let (reading, writing) = stream.into_split();
        let mut lines = BufReader::new(reading);
        match timeout_at(deadline, greeting(&mut lines)).await {
            Ok(greeted) => greeted?,
            Err(_) => return Err(QmpError::Greeting("timed out")),
        }
        let shared = Arc::new(Shared::default());
        let reader = tokio::spawn(read(lines, Arc::clone(&shared))).abort_handle();
        let qmp = Self { writer: tokio::sync::Mutex::new(writing), shared, reader };
        qmp.execute(&Capabilities {}, deadline.saturating_duration_since(Instant::now())).await?;
        Ok(qmp)
    }

    /// Sends a command and waits up to `time_limit` for the response. Commands may be executed concurrently.
    pub async fn execute<C: Command>(
        &self,
        command: &C,
        time_limit: Duration,
    ) -> Result<C::Response, QmpError> {
        let response = match timeout(time_limit, self.request(command)).await {
            Ok(response) => response?,
            Err(_) => return Err(QmpError::TimedOut { command: C::NAME, after: time_limit }),
        };
        serde_json::from_value(response)
            .map_err(|source| QmpError::InvalidResponse { command: C::NAME, source })
    }

    async fn request<C: Command>(&self, command: &C) -> Result<Value, QmpError> {
        let closed = || QmpError::Closed { command: C::NAME };
        let (id, response) = {
            let mut state = self.shared.lock();
            if state.closed {
                return Err(closed());
            }
            let (sender, response) = oneshot::channel();
            let id = state.next_id;
            state.next_id += 1;
            state.waiting.insert(id, sender);
            (id, response)
        };
        // Unregister the command even if the caller drops this future.
        let _pending = PendingGuard { shared: &self.shared, id };
        let mut line = json!({ "execute": C::NAME, "arguments": command, "id": id }).to_string();
        line.push('\n');
        self.writer.lock().await.write_all(line.as_bytes()).await.map_err(|_| closed())?;
        match response.await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(refusal)) => Err(QmpError::Rejected { command: C::NAME, refusal }),
            Err(_) => Err(closed()),
        }
    }

    /// Returns the next event, or `None` once the connection has closed and all events have been read. Cancel-safe.
    pub async fn event(&self) -> Option<Event> {
        loop {
            let changed = self.shared.changed.notified();
            {
                let mut state = self.shared.lock();
                if let Some(event) = state.events.pop_front() {
                    return Some(event);
                }
                if state.closed {
                    return None;
                }
            }
            changed.await;
        }
    }
}

/// Removes a command from the pending map on drop.
struct PendingGuard<'s> {
    shared: &'s Shared,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.shared.lock().waiting.remove(&self.id);
    }
}

async fn greeting(lines: &mut BufReader<OwnedReadHalf>) -> Result<(), QmpError> {
    let mut line = Vec::new();
    match read_line(lines, &mut line).await {
        Ok(true) if parse(&line) == Message::Greeting => Ok(()),
        Ok(true) => Err(QmpError::Greeting("unexpected first line")),
        Ok(false) | Err(_) => Err(QmpError::Greeting("the connection closed")),
    }
}

async fn read(mut lines: BufReader<OwnedReadHalf>, shared: Arc<Shared>) {
    let mut line = Vec::new();
    while matches!(read_line(&mut lines, &mut line).await, Ok(true)) {
        match parse(&line) {
            Message::Event(event) => {
                let mut state = shared.lock();
                if state.events.len() == MAX_EVENTS {
                    state.events.pop_front();
                }
                state.events.push_back(event);
                drop(state);
                shared.changed.notify_waiters();
            }
            Message::Response { id: Some(id), result } => {
                if let Some(waiting) = shared.lock().waiting.remove(&id) {
                    let _ = waiting.send(result);
                }
            }
            Message::Response { id: None, .. } | Message::Greeting | Message::Unknown => {}
        }
    }
    // The write half is still open. Shut it down, so that QEMU does not block on a client that has stopped reading.
    let stream: &UnixStream = lines.get_ref().as_ref();
    let _ = rustix::net::shutdown(stream, rustix::net::Shutdown::Both);
    let mut state = shared.lock();
    state.closed = true;
    state.waiting.clear();
    drop(state);
    shared.changed.notify_waiters();
}

/// Reads a line without its terminator. Returns `false` at EOF, and an error if the line is too long.
async fn read_line(from: &mut (impl AsyncBufRead + Unpin), line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    loop {
        let bytes = from.fill_buf().await?;
        if bytes.is_empty() {
            return Ok(false);
        }
        let end = bytes.iter().position(|b| *b == b'\n');
        line.extend_from_slice(&bytes[..end.unwrap_or(bytes.len())]);
        let taken = end.map_or(bytes.len(), |end| end + 1);
        from.consume(taken);
        if line.len() > MAX_LINE_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        if end.is_some() {
            return Ok(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UnixListener;

    const TIMEOUT: Duration = Duration::from_secs(60);
    const GREETING: &str = r#"{"QMP": {"version": {"qemu": {"major": 10}}, "capabilities": ["oob"]}}"#;

    #[test]
    fn lines_are_parsed() {
        assert_eq!(parse(GREETING.as_bytes()), Message::Greeting);
        let event =
            br#"{"timestamp": {"seconds": 1}, "event": "SHUTDOWN", "data": {"reason": "guest-reset"}}"#;
        let data = json!({"reason": "guest-reset"});
        assert_eq!(parse(event), Message::Event(Event { name: "SHUTDOWN".into(), data }));
        assert_eq!(
            parse(br#"{"event": "STOP"}"#),
            Message::Event(Event { name: "STOP".into(), data: Value::Null })
        );
        let response = |id, value| Message::Response { id, result: Ok(value) };
        assert_eq!(parse(br#"{"return": {}, "id": 3}"#), response(Some(3), json!({})));
        assert_eq!(parse(br#"{"return": null}"#), response(None, Value::Null));
        let refusal = ErrorResponse { class: "GenericError".into(), desc: "no".into() };
        assert_eq!(refusal.to_string(), "no (GenericError)");
        assert_eq!(
            parse(br#"{"error": {"class": "GenericError", "desc": "no"}, "id": 4}"#),
            Message::Response { id: Some(4), result: Err(refusal) }
        );
        for strange in ["{", "", "[]", "{}", r#"{"error": 1}"#, r#"{"id": 1}"#] {
            assert_eq!(parse(strange.as_bytes()), Message::Unknown, "{strange}");
        }
    }

    /// A fake QEMU whose responses are controlled by the test.
    struct Peer {
        lines: BufReader<OwnedReadHalf>,
        writer: OwnedWriteHalf,
    }

    impl Peer {
        async fn send(&mut self, text: &str) {
            self.writer.write_all(text.as_bytes()).await.unwrap();
        }
        async fn receive(&mut self) -> Value {
            let mut line = Vec::new();
            assert!(read_line(&mut self.lines, &mut line).await.unwrap(), "the client disconnected");
            serde_json::from_slice(&line).unwrap()
        }
    }

    /// Returns a client and a fake QEMU that have completed negotiation.
    async fn pair() -> (Qmp, Peer, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        // Use a path that is too long for `sockaddr_un`.
        let deep = dir.path().join("d".repeat(120));
        std::fs::create_dir(&deep).unwrap();
        let short = dir.path().join("link");
        std::os::unix::fs::symlink(&deep, &short).unwrap();
        let (socket, bound) = (deep.join("qmp"), short.join("qmp"));
        let connecting = tokio::spawn(async move { Qmp::connect(&socket, TIMEOUT).await });
        // Let the client try to connect before the socket exists, as happens when QEMU has only just started.
        tokio::task::yield_now().await;
        let listener = UnixListener::bind(bound).unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let (reading, writer) = stream.into_split();
        let mut peer = Peer { lines: BufReader::new(reading), writer };
        // Send the greeting in two pieces, because a socket may deliver it that way.
        let (first, second) = GREETING.split_at(11);
        peer.send(first).await;
        tokio::task::yield_now().await;
        peer.send(&format!("{second}\r\n")).await;
        assert_eq!(peer.receive().await, json!({"execute": "qmp_capabilities", "arguments": {}, "id": 0}));
        peer.send("{\"return\": {}, \"id\": 0}\n").await;
        (connecting.await.unwrap().unwrap(), peer, dir)
    }

    #[tokio::test(flavor = "current_thread")]
    async fn responses_are_matched_by_id_and_events_are_queued() {
        let (qmp, mut peer, _dir) = pair().await;
        let grow = BlockResize { node_name: "disk".into(), size: 1 << 30 };
        let (refused, pressed, ()) =
            tokio::join!(qmp.execute(&grow, TIMEOUT), qmp.execute(&SystemPowerdown {}, TIMEOUT), async {
                let first = peer.receive().await;
                assert_eq!(first["arguments"], json!({"node-name": "disk", "size": 1 << 30}));
                let second = peer.receive().await;
                assert_eq!(second["execute"], "system_powerdown");
                peer.send("{\"event\": \"POWERDOWN\"}\n{\"new in\": \"QEMU 99\"}\n").await;
                peer.send(&format!("{}\n", json!({"return": {}, "id": second["id"]}))).await;
                let error = json!({"class": "DeviceNotFound", "desc": "there is no disk"});
                peer.send(&format!("{}\n", json!({"error": error, "id": first["id"]}))).await;
            });
        assert_eq!(pressed.unwrap(), Done {});
        assert_eq!(
            refused.unwrap_err().to_string(),
            "QEMU rejected block_resize: there is no disk (DeviceNotFound)"
        );
        assert_eq!(qmp.event().await.unwrap().name, "POWERDOWN");
        peer.send("{\"event\": \"SHUTDOWN\", \"data\": {\"reason\": \"guest-shutdown\"}}\n").await;
        drop(peer);
        // Queued events can still be read after the connection has closed.
        assert_eq!(qmp.event().await.unwrap().data["reason"], "guest-shutdown");
        assert_eq!(qmp.event().await, None);
        let error = qmp.execute(&SystemPowerdown {}, TIMEOUT).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "the connection to QEMU closed before it responded to system_powerdown"
        );
    }

    #[tokio::test(flavor = "current_thread")]
    async fn timeouts_and_disconnects_are_errors_and_late_responses_are_dropped() {
        let (qmp, mut peer, _dir) = pair().await;
        let late = qmp.execute(&SystemPowerdown {}, Duration::from_millis(20)).await.unwrap_err();
        assert!(matches!(late, QmpError::TimedOut { command: "system_powerdown", .. }), "{late:?}");
        let request = peer.receive().await;
        let (response, ()) = tokio::join!(qmp.execute(&SystemPowerdown {}, TIMEOUT), async {
            let again = peer.receive().await;
            let error = json!({"class": "GenericError", "desc": "late"});
            peer.send(&format!("{}\n", json!({"error": error, "id": request["id"]}))).await;
            peer.send(&format!("{}\n", json!({"return": {}, "id": again["id"]}))).await;
        });
        assert_eq!(response.unwrap(), Done {});
        let (closed, ()) = tokio::join!(qmp.execute(&SystemPowerdown {}, TIMEOUT), async {
            peer.receive().await;
            drop(peer);
        });
        assert!(matches!(closed, Err(QmpError::Closed { .. })), "{closed:?}");
    }

    #[tokio::test(flavor = "current_thread")]
    async fn only_the_newest_events_are_kept_and_endless_lines_end_the_connection() {
        let (qmp, mut peer, _dir) = pair().await;
        for n in 0..MAX_EVENTS + 10 {
            peer.send(&format!("{{\"event\": \"E{n}\"}}\n")).await;
        }
        // The response is sent after the events, so the client has read all events by the time the response arrives.
        let (done, ()) = tokio::join!(qmp.execute(&SystemPowerdown {}, TIMEOUT), async {
            let id = peer.receive().await["id"].clone();
            peer.send(&format!("{}\n", json!({"return": {}, "id": id}))).await;
        });
        done.unwrap();
        assert_eq!(qmp.event().await.unwrap().name, "E10");
        let endless = async {
            let chunk = vec![b' '; 64 << 10];
            while peer.writer.write_all(&chunk).await.is_ok() {}
        };
        let events = async { while qmp.event().await.is_some() {} };
        tokio::join!(endless, events);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_peer_that_is_not_qemu_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let error = Qmp::connect(&socket, Duration::ZERO).await.unwrap_err();
        let expected =
            format!("cannot connect to {}: No such file or directory (os error 2)", socket.display());
        assert_eq!(crate::chain(&error), expected);
        for (reply, reason) in
            [("HTTP/1.1 400\n", "unexpected first line"), ("{\"QMP\"", "the connection closed")]
        {
            let listener = UnixListener::bind(&socket).unwrap();
            let (response, ()) = tokio::join!(Qmp::connect(&socket, TIMEOUT), async {
                listener.accept().await.unwrap().0.write_all(reply.as_bytes()).await.unwrap();
            });
            assert_eq!(
                response.unwrap_err().to_string(),
                format!("did not receive a QMP greeting from QEMU: {reason}")
            );
            std::fs::remove_file(&socket).unwrap();
        }
        let _silent = UnixListener::bind(&socket).unwrap();
        let error = Qmp::connect(&socket, Duration::from_millis(20)).await.unwrap_err();
        assert_eq!(error.to_string(), "did not receive a QMP greeting from QEMU: timed out");
    }
}
