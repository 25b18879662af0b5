//! `stead-node connect`: bridges stdin and stdout to a TCP connection, for clients that can run a command in a node but
//! cannot reach its network.

use std::{
    fs::File,
    io,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    os::fd::AsFd,
    thread,
};

/// Copies stdin to `address` and the replies to stdout until the peer closes the connection.
pub fn bridge_stdio(address: SocketAddr) -> io::Result<()> {
    let socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    let sending = socket.try_clone()?;
    thread::Builder::new().spawn(move || {
        let _ = copy(io::stdin().lock(), &sending);
        let _ = sending.shutdown(Shutdown::Write);
    })?;
    // Bypass stdout's line buffering.
    copy(&socket, File::from(io::stdout().as_fd().try_clone_to_owned()?))
}

/// Like [`io::copy`], but avoids splice(2), which holds the pipe's lock while it waits for the socket.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    while let n @ 1.. = from.read(&mut buffer)? {
        to.write_all(&buffer[..n])?;
    }
    Ok(())
}
