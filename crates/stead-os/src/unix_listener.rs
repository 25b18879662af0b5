//! Creates Unix sockets that only their owner can connect to, and recognises stale ones.

use crate::{PathContext, PathError};
use rustix::{
    fs::{Mode, fchmod},
    net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, listen, socket_with},
};
use std::{
    io,
    os::unix::{
        fs::FileTypeExt,
        net::{UnixListener, UnixStream},
    },
    path::Path,
};

/// Returns whether `path` is a socket that no process listens on, so that it is safe to delete.
pub fn is_stale(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket())
        && UnixStream::connect(path).is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused)
}

/// Creates a non-blocking listener with mode 0600. Fails if `path` already exists.
pub fn private(path: &Path, backlog: i32) -> Result<UnixListener, PathError> {
    let make = || -> rustix::io::Result<UnixListener> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        // Linux applies this mode to the socket file at bind time, so there is no window in which others can connect.
        fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
        bind(&socket, &SocketAddrUnix::new(path)?)?;
        listen(&socket, backlog)?;
        Ok(socket.into())
    };
    make().at("create a socket at", path)
}
