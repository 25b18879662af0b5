//! Finds the user at the other end of a TCP connection within this host, from the kernel's socket tables.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
};

/// The tables of the calling thread's network namespace. An IPv6 socket can connect to an IPv4 address.
const TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
/// A reader can miss a row while other sockets come and go.
const ATTEMPTS: usize = 3;

/// Returns the UID that owns the socket from `client` to `server`, or `None` if no process of this host has it open.
/// In a user namespace, all unmapped users have the overflow UID. Blocks on I/O.
pub(super) fn owner(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let search = |table| find(&fs::read_to_string(table).ok()?, client, server);
    (0..ATTEMPTS).find_map(|_| TABLES.into_iter().find_map(search))
}

/// The columns are those of `proc_net_tcp(5)`.
fn find(table: &str, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let is = |text: &str, address: SocketAddr| {
        parse_address(text).is_ok_and(|found| found == (address.ip().to_canonical(), address.port()))
    };
    table.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        // A closed socket has no inode, and can show UID 0 while its data is still unread.
        [_, local, remote, _, _, _, _, uid, _, inode, ..]
            if inode != "0" && is(local, client) && is(remote, server) =>
        {
            uid.parse().ok()
        }
        _ => None,
    })
}

/// The kernel prints an address as 32-bit words in the host's byte order.
fn parse_address(text: &str) -> io::Result<(IpAddr, u16)> {
    let (address, port) = text.split_once(':').ok_or(io::ErrorKind::InvalidData)?;
    let mut bytes = Vec::new();
    for word in address.as_bytes().chunks(8) {
        let word = u32::from_str_radix(&String::from_utf8_lossy(word), 16).map_err(io::Error::other)?;
        bytes.extend(word.to_ne_bytes());
    }
    let address = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let address = address.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from));
    Ok((
        address.map_err(io::Error::other)?.to_canonical(),
        u16::from_str_radix(port, 16).map_err(io::Error::other)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    #[test]
    fn only_an_open_socket_has_an_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        // The host may lack IPv6.
        let mapped = TcpStream::connect((Ipv4Addr::LOCALHOST.to_ipv6_mapped(), server.port()));
        for socket in mapped.into_iter().chain([TcpStream::connect(server).unwrap()]) {
            let (_accepted, client) = listener.accept().unwrap();
            assert_eq!(owner(client, server), Some(rustix::process::geteuid().as_raw()));
            drop(socket);
            // A child that another test is starting may hold the descriptor for a moment.
            stead_testkit::wait::eventually("the socket has no owner", || owner(client, server).is_none());
        }
    }
}
