//! Connects to switches and machines, and identifies the process at the other end of a socket.

use crate::switch::Machine;
use rustix::fs::{Mode, OFlags};
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect as connect_to, socket_with,
    sockopt::socket_peercred,
};
use std::{
    fs::File,
    io::{self, Read},
    os::{
        fd::{AsRawFd, OwnedFd},
        linux::net::SocketAddrExt,
        unix::net::UnixStream,
    },
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
};

/// Prefix of the abstract socket address through which a machine announces its name.
const MACHINE_PREFIX: &str = "stead-machine/";
/// Prefix of the abstract socket address through which a trunk announces the remote switch's name.
const TRUNK_PREFIX: &str = "stead-trunk/";

/// How much of a command line is read. QEMU's `-name` option is near the start.
const COMMAND_LINE_BYTES: u64 = 16 << 10;
/// Maximum length of a machine name. Longer names are truncated.
const MAX_NAME_CHARS: usize = 64;

/// Connects to a switch and announces the name `machine`, which overrides the name of the calling process. The socket
/// is non-blocking.
pub fn connect(switch: &Path, machine: &str) -> io::Result<UnixStream> {
    connect_as(MACHINE_PREFIX, switch, machine)
}

/// Connects a trunk to a switch. `other` names the remote switch. The socket is non-blocking.
pub fn connect_trunk(switch: &Path, other: &str) -> io::Result<UnixStream> {
    connect_as(TRUNK_PREFIX, switch, other)
}

fn connect_as(kind: &str, switch: &Path, name: &str) -> io::Result<UnixStream> {
    static CONNECTIONS: AtomicU32 = AtomicU32::new(0);
    let socket = socket()?;
    let number = CONNECTIONS.fetch_add(1, Ordering::Relaxed);
    let name: String = name.chars().take(MAX_NAME_CHARS).collect();
    let own = format!("{kind}{}.{number}/{name}", std::process::id());
    bind(&socket, &SocketAddrUnix::new_abstract_name(own.as_bytes())?)?;
    connect_long_path(&socket, switch)?;
    Ok(socket.into())
}

/// Connects to a machine's listening socket. The socket is non-blocking.
pub fn connect_machine(machine: &Path) -> io::Result<UnixStream> {
    let socket = socket()?;
    connect_long_path(&socket, machine)?;
    Ok(socket.into())
}

/// Connects through a directory descriptor, to avoid the 107-byte limit on socket paths.
fn connect_long_path(socket: &OwnedFd, path: &Path) -> io::Result<()> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let dir = rustix::fs::open(dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let short = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name);
    Ok(connect_to(socket, &SocketAddrUnix::new(&short)?)?)
}

fn socket() -> rustix::io::Result<OwnedFd> {
    socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)
}

/// Identifies the connected process and its machine name. If no machine name is found, the process name is used.
pub fn identify(socket: &UnixStream) -> Machine {
    let Ok(credentials) = socket_peercred(socket) else { return Machine::default() };
    let pid = credentials.pid.as_raw_nonzero().get().unsigned_abs();
    let read = |name: &str| {
        let mut bytes = Vec::new();
        let file = File::open(format!("/proc/{pid}/{name}")).ok()?;
        file.take(COMMAND_LINE_BYTES).read_to_end(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    };
    let address = socket.peer_addr().ok();
    let own = address.as_ref().and_then(|address| str::from_utf8(address.as_abstract_name()?).ok());
    let named_by = |kind| Some(own?.strip_prefix(kind)?.split_once('/')?.1.to_owned());
    let trunk = named_by(TRUNK_PREFIX);
    let is_trunk = trunk.is_some();
    let name = trunk.or_else(|| named_by(MACHINE_PREFIX));
    let name = name.or_else(|| read("cmdline").and_then(|line| qemu_name(&line))).or_else(|| read("comm"));
    let name =
        name.map(|name| name.trim().chars().filter(|c| !c.is_control()).take(MAX_NAME_CHARS).collect());
    Machine { name, pid: Some(pid), is_trunk }
}

/// Extracts the `-name` option from a QEMU command line, without the `stead:` prefix.
fn qemu_name(command_line: &str) -> Option<String> {
    let mut words = command_line.split('\0').skip_while(|word| *word != "-name").skip(1);
    let name = words.next()?.split(',').next()?;
    let name = name.strip_prefix("guest=").unwrap_or(name);
    Some(name.strip_prefix("stead:").unwrap_or(name).to_owned()).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn machine_names_are_detected() {
        assert_eq!(qemu_name("qemu\0-name\0stead:web\0-m\0"), Some("web".into()));
        assert_eq!(qemu_name("qemu\0-name\0guest=db,process=x\0"), Some("db".into()));
        assert_eq!(qemu_name("qemu\0-name\0"), None);
        assert_eq!(qemu_name("socat\0"), None);
        let (socket, _other) = UnixStream::pair().unwrap();
        let me = identify(&socket);
        assert_eq!(me.pid, Some(std::process::id()));
        assert!(me.name.is_some_and(|name| !name.is_empty()));
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("s")).unwrap();
        let accepted = |_connected| identify(&listener.accept().unwrap().0);
        let web = accepted(connect(&dir.path().join("s"), "web/1").unwrap());
        assert_eq!((web.name.as_deref(), web.is_trunk), (Some("web/1"), false));
        let other = accepted(connect_trunk(&dir.path().join("s"), "incus-1").unwrap());
        assert_eq!((other.name.as_deref(), other.is_trunk), (Some("incus-1"), true));
    }
}
