//! Checks whether a DNS server responds, using a single UDP query.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    time::Duration,
};

/// How long to wait for a response before the caller retries.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
/// An arbitrary transaction ID.
const QUERY_ID: [u8; 2] = [0x57, 0xEA];

/// Queries the server at `address` for `localhost`, which it can answer without forwarding. Any well-formed response
/// counts as success.
pub(crate) fn responds(address: IpAddr) -> io::Result<()> {
    let local: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((local, 0))?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    socket.connect((address, 53))?;
    socket.send(&query("localhost"))?;
    let mut answer = [0; 512];
    let n = socket.recv(&mut answer)?;
    let is_answer = n >= 12 && answer[..2] == QUERY_ID && answer[2] & 0x80 != 0;
    is_answer.then_some(()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Builds a DNS query for the A record of a single-label name.
fn query(name: &str) -> Vec<u8> {
    let mut q = QUERY_ID.to_vec();
    // No flags, one question, no records.
    q.extend([0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    q.push(name.len() as u8);
    q.extend(name.bytes());
    // End of the name; type A; class IN.
    q.extend([0, 0, 1, 0, 1]);
    q
}
