//! Parses `/proc/net/tcp` and `/proc/net/tcp6`, which the caller may have read on another machine.

use std::net::{IpAddr, SocketAddr};

const ESTABLISHED: &str = "01";

/// One line of the table. IPv4-mapped addresses are converted to IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Socket {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub is_established: bool,
    pub inode: u64,
}

/// Skips headers and malformed lines.
pub fn parse(tables: &str) -> impl Iterator<Item = Socket> {
    tables.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        Some(Socket {
            local: parse_end(fields.next()?)?,
            remote: parse_end(fields.next()?)?,
            is_established: fields.next()? == ESTABLISHED,
            inode: fields.nth(5)?.parse().ok()?,
        })
    })
}

/// Parses `ADDRESS:PORT`. The kernel prints the address as 32-bit words in its byte order, which is little-endian on
/// every architecture that nodes run on.
fn parse_end(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_le_bytes());
    }
    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        fs,
        net::{TcpListener, TcpStream},
    };

    #[test]
    fn the_kernels_table_lists_a_connection() {
        let remote = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(remote.local_addr().unwrap()).unwrap();
        let expected = Socket {
            local: client.local_addr().unwrap(),
            remote: remote.local_addr().unwrap(),
            is_established: true,
            inode: rustix::fs::fstat(&client).unwrap().st_ino,
        };
        // One read can miss a line while other sockets close.
        let tables = [(); 3].map(|()| fs::read_to_string("/proc/net/tcp").unwrap()).concat();
        assert!(parse(&tables).any(|socket| socket == expected), "{tables}");
    }
}
