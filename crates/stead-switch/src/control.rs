//! The switch's control protocol: one JSON line per request and response, on `SOCKET.control`.
//!
//! ```text
//! {"status":{}}
//! {"fault":{"port":"2","directions":["to"],"change":{"delay_us":20000,"loss_percent":1.0}}}
//! {"partition":{"groups":[["web","2"],["db"]]}}
//! {"transports":{}}
//! {"plug":{"socket":"/m/nic.sock","transport":"vhost-user"}}
//! ```
//!
//! The responses are `{"status":…}`, `{"port":…}` with the new port state, `{"transports":[…]}`, `{"plugged":{}}` and
//! `{"refused":{"message":…,"hint":…}}`.
//!
//! After a `vhost-user` plug request, the control connection stays open until the machine disconnects, because older
//! QEMU versions do not report the disconnect.

use crate::{
    error::SwitchError,
    fault::Change,
    switch::{Direction, Switch},
};
use serde::{Deserialize, Serialize};
use std::{
    io,
    io::{BufRead, BufReader, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::Failure;

pub use crate::{
    error::Refusal,
    status::{DirectionStatus, PortStatus, Status},
};

pub const MAX_REQUEST_BYTES: usize = 4096;
/// Large enough for the status of a maximum-size switch with a full MAC table.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;
const TIMEOUT: Duration = Duration::from_secs(10);

/// How frames are exchanged between a machine and the switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transport {
    /// Complete, length-prefixed frames on the socket. Matches QEMU's `stream` netdev.
    #[default]
    Stream,
    /// Virtqueues in guest memory that the switch maps.
    VhostUser,
}

/// A control request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Request {
    /// Returns the status of the switch.
    Status {},
    /// Changes the faults on a port's link.
    Fault {
        /// A port number or machine name.
        port: String,
        /// The directions to change. An empty list means both directions.
        #[serde(default)]
        directions: Vec<Direction>,
        change: Change,
    },
    /// Replaces the partition, and returns the status of the switch. Older switches reject this request.
    Partition {
        /// Groups of port numbers or machine names. The other ports form one more group.
        groups: Vec<Vec<String>>,
    },
    /// Connects the switch to a machine that listens on its own socket. This request also reconnects a machine, because
    /// QEMU listens again after its previous switch has exited.
    Plug {
        socket: PathBuf,
        /// The transport to use. Older switches support only the default, `stream`.
        #[serde(default, skip_serializing_if = "is_stream")]
        transport: Transport,
    },
    /// Lists the supported transports. Older switches reject this request.
    Transports {},
}

fn is_stream(transport: &Transport) -> bool {
    *transport == Transport::Stream
}

/// A control response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    Status(Status),
    /// The port's state after a fault change.
    Port(PortStatus),
    /// The switch connected to the machine.
    Plugged {},
    Transports(Vec<Transport>),
    /// The request was rejected and nothing was changed.
    Refused(Refusal),
}

/// Handles one request line. `plug` connects the switch to a machine's socket.
pub fn handle_request(
    switch: &mut Switch,
    line: &[u8],
    now: Duration,
    plug: impl FnOnce(&Path, Transport) -> io::Result<()>,
) -> Response {
    let response = match serde_json::from_slice(line) {
        Ok(Request::Status {}) => Ok(Response::Status(switch.status(now))),
        Ok(Request::Fault { port, directions, change }) => {
            change_faults(switch, &port, &directions, &change, now).map(Response::Port)
        }
        Ok(Request::Partition { groups }) => {
            change_partition(switch, &groups).map(|()| Response::Status(switch.status(now)))
        }
        Ok(Request::Transports {}) => Ok(Response::Transports(vec![Transport::Stream, Transport::VhostUser])),
        // Reject the request now. Otherwise QEMU would wait forever for a vhost-user back-end.
        Ok(Request::Plug { transport: Transport::VhostUser, .. }) if switch.is_full() => Err(Refusal {
            message: "the switch has no free port".to_owned(),
            hint: Some("restart the switch with a larger `stead net switch run --size`".to_owned()),
        }),
        Ok(Request::Plug { socket, transport }) => match plug(&socket, transport) {
            Ok(()) => Ok(Response::Plugged {}),
            Err(e) => {
                let message = format!("cannot connect to the machine at {}: {e}", socket.display());
                Err(Refusal { message, hint: None })
            }
        },
        Err(e) => Err(Refusal { message: format!("invalid request: {e}"), hint: None }),
    };
    response.unwrap_or_else(Response::Refused)
}

fn find_port(switch: &Switch, port: &str) -> Result<usize, Refusal> {
    switch.find(port).map_err(|several| match several[..] {
        [] => Refusal {
            message: format!("the switch has no port or machine {port:?}"),
            hint: Some("list the ports and machines with `stead net switch status SOCKET`".to_owned()),
        },
        _ => {
            let numbers: Vec<String> = several.iter().map(|index| (index + 1).to_string()).collect();
            let message = format!("{port} is connected to several ports: {}", numbers.join(", "));
            Refusal { message, hint: Some("specify the port by number".to_owned()) }
        }
    })
}

fn change_partition(switch: &mut Switch, groups: &[Vec<String>]) -> Result<(), Refusal> {
    let mut indexes: Vec<Vec<usize>> = Vec::new();
    for group in groups {
        let ports = group.iter().map(|port| find_port(switch, port)).collect::<Result<Vec<_>, _>>()?;
        if let Some(twice) = ports.iter().find(|port| indexes.iter().any(|other| other.contains(port))) {
            return Err(Refusal { message: format!("port {} is in two groups", twice + 1), hint: None });
        }
        indexes.push(ports);
    }
    switch.partition(&indexes);
    Ok(())
}

fn change_faults(
    switch: &mut Switch,
    port: &str,
    directions: &[Direction],
    change: &Change,
    now: Duration,
) -> Result<PortStatus, Refusal> {
    let index = find_port(switch, port)?;
    let directions = if directions.is_empty() { &[Direction::From, Direction::To] } else { directions };
    switch
        .change_faults(index, directions, change, now)
        .map_err(|e| Refusal { message: e.to_string(), hint: e.hint() })?;
    Ok(switch.port_status(index))
}

/// Returns the control socket path for the switch at `socket`.
pub fn control_path(socket: &Path) -> PathBuf {
    with_suffix(socket, ".control")
}

/// Appends `suffix` to the socket path.
pub(crate) fn with_suffix(socket: &Path, suffix: &str) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Queries the status of the switch at `socket`.
pub fn status(socket: &Path) -> Result<Status, SwitchError> {
    match send_request(socket, &Request::Status {})? {
        Response::Status(status) => Ok(status),
        _ => Err(SwitchError::InvalidResponse(socket.to_owned(), io::ErrorKind::InvalidData.into())),
    }
}

/// Changes the faults of a port, given by number or machine name. An empty `directions` means both.
///
/// # Errors
/// Fails if the switch is not running, the port does not exist, or the faults are invalid.
pub fn fault(
    socket: &Path,
    port: String,
    directions: Vec<Direction>,
    change: Change,
) -> Result<PortStatus, SwitchError> {
    match send_request(socket, &Request::Fault { port, directions, change })? {
        Response::Port(port) => Ok(port),
        _ => Err(SwitchError::InvalidResponse(socket.to_owned(), io::ErrorKind::InvalidData.into())),
    }
}

/// Replaces the partition with groups of port numbers or machine names. Without groups, removes the partition.
///
/// # Errors
/// Fails if the switch is not running, or a port does not exist or is in two groups.
pub fn partition(socket: &Path, groups: Vec<Vec<String>>) -> Result<Status, SwitchError> {
    match send_request(socket, &Request::Partition { groups })? {
        Response::Status(status) => Ok(status),
        _ => Err(SwitchError::InvalidResponse(socket.to_owned(), io::ErrorKind::InvalidData.into())),
    }
}

/// Requests that the switch connect to a machine that listens at `machine`.
///
/// With [`Transport::VhostUser`], the returned connection closes when the machine disconnects. Otherwise it closes
/// immediately.
///
/// # Errors
/// Fails if the switch or the machine is not running, the transport is unsupported, or no port is free.
pub fn plug(socket: &Path, machine: &Path, transport: Transport) -> Result<UnixStream, SwitchError> {
    let control = connect(socket)?;
    send_request_on(&control, socket, &Request::Plug { socket: machine.to_owned(), transport })?;
    Ok(control)
}

/// Returns whether a switch is running at `socket` and supports `transport`.
pub fn supports(socket: &Path, transport: Transport) -> bool {
    matches!(send_request(socket, &Request::Transports {}), Ok(Response::Transports(known)) if known.contains(&transport))
}

fn connect(socket: &Path) -> Result<UnixStream, SwitchError> {
    UnixStream::connect(control_path(socket)).map_err(|e| SwitchError::NotRunning(socket.to_owned(), e))
}

fn send_request(socket: &Path, request: &Request) -> Result<Response, SwitchError> {
    send_request_on(&connect(socket)?, socket, request)
}

fn send_request_on(control: &UnixStream, socket: &Path, request: &Request) -> Result<Response, SwitchError> {
    match exchange(control, request).map_err(|e| SwitchError::InvalidResponse(socket.to_owned(), e))? {
        Response::Refused(refusal) => Err(SwitchError::Refused(refusal)),
        response => Ok(response),
    }
}

fn exchange(mut control: &UnixStream, request: &Request) -> io::Result<Response> {
    control.set_read_timeout(Some(TIMEOUT))?;
    control.set_write_timeout(Some(TIMEOUT))?;
    control.write_all(&line(request)?)?;
    let mut response = String::new();
    BufReader::new(control.take(MAX_RESPONSE_BYTES)).read_line(&mut response)?;
    Ok(serde_json::from_str(&response)?)
}

/// Serialises `value` as one JSON line.
pub(crate) fn line(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fault::Faults, switch::Machine};

    const NOW: Duration = Duration::ZERO;

    #[test]
    fn requests_are_applied_or_rejected() {
        let mut switch = Switch::new(4, 1);
        for name in ["web", "db", "db"] {
            switch.plug(Machine { name: Some(name.into()), pid: Some(1), is_trunk: false });
        }
        let mut ask = |line: &str| {
            let response =
                handle_request(&mut switch, line.as_bytes(), NOW, |_, _| Err(io::ErrorKind::NotFound.into()));
            // The response must round-trip through JSON.
            assert_eq!(
                serde_json::from_slice::<Response>(&super::line(&response).unwrap()).unwrap(),
                response
            );
            response
        };
        let request = r#"{"fault":{"port":"web","directions":["to"],"change":{"delay_us":5,"down":true}}}"#;
        let Response::Port(port) = ask(request) else { panic!() };
        assert_eq!(port.to.faults, Faults { delay_us: 5, down: true, ..Faults::default() });
        assert_eq!((port.number, port.from.faults), (1, Faults::default()));
        // Faults can be set on a port before a machine connects.
        assert!(matches!(ask(r#"{"fault":{"port":"4","change":{"loss_percent":1}}}"#), Response::Port(_)));
        let Response::Status(status) = ask(r#"{"status":{}}"#) else { panic!() };
        assert_eq!((&status.ports[0], status.ports.len()), (&port, 4));
        let bad =
            |port: &str, change: &str| format!(r#"{{"fault":{{"port":"{port}","change":{{{change}}}}}}}"#);
        for (line, want) in [
            (bad("db", ""), "db is connected to several ports: 2, 3"),
            (bad("5", ""), "the switch has no port or machine \"5\""),
            (bad("1", r#""loss_percent":-1"#), "-1% is not between"),
            (r#"{"plug":{"socket":"/s"}}"#.into(), "cannot connect to the machine at /s"),
            (r#"{"plug":{"socket":"/s","transport":"post"}}"#.into(), "invalid request"),
            (bad("1", r#""lost":1"#), "invalid request: unknown field `lost`"),
            ("garbage".into(), "invalid request"),
        ] {
            let Response::Refused(refusal) = ask(&line) else { panic!("{line}") };
            assert!(refusal.message.starts_with(want), "{refusal}");
        }
    }
}
