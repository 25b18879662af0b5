//! Finds a member's connections to a peer that has forgotten them in a power cut.
//!
//! Incus and LXD learn the end of an operation on another member through a connection on which they never send. Until a
//! keepalive probe shows that it is dead, they forward requests as usual, and their clients wait forever for the result.

use super::remote;
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};
use stead_agent::Client;
use stead_core::engine::ENGINE_PORT;
use stead_os::tcp_table;
use stead_spec::agent::NodeStatus;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The local and the remote end of a TCP connection.
type Connection = (SocketAddr, SocketAddr);

/// Waits until `member` has no connection to the engine of `peer` that the peer does not know. Returns whether it had one.
pub(super) async fn await_closed(member: &Client, peer: &Client, status: &NodeStatus) -> bool {
    let addresses: Vec<IpAddr> =
        status.addresses.iter().filter_map(|text| text.split('/').next()?.parse().ok()).collect();
    let observe = async || {
        // The peer is read second, so it knows every live connection that the member lists.
        let (Some(own), Some(theirs)) = (connections(member).await, connections(peer).await) else {
            return BTreeSet::new();
        };
        forgotten(&own, &theirs, &addresses)
    };
    let mut left = observe().await;
    let found = !left.is_empty();
    while !left.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        left = &left & &observe().await;
    }
    found
}

async fn connections(node: &Client) -> Option<BTreeSet<Connection>> {
    // A kernel without IPv6 has only the first table.
    let read = ["sh", "-c", "cat /proc/net/tcp*"];
    remote::run(node, &read, "").await.ok().map(|tables| parse(&tables))
}

/// Returns the connections in `own` to the engine at one of `addresses` whose other end is not in `theirs`.
fn forgotten(
    own: &BTreeSet<Connection>,
    theirs: &BTreeSet<Connection>,
    addresses: &[IpAddr],
) -> BTreeSet<Connection> {
    let is_to_peer = |remote: &SocketAddr| remote.port() == ENGINE_PORT && addresses.contains(&remote.ip());
    let is_forgotten =
        |(local, remote): &Connection| is_to_peer(remote) && !theirs.contains(&(*remote, *local));
    own.iter().copied().filter(is_forgotten).collect()
}

fn parse(tables: &str) -> BTreeSet<Connection> {
    tcp_table::parse(tables).filter(|it| it.is_established).map(|it| (it.local, it.remote)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_to_the_engine_that_the_peer_lacks_are_forgotten() {
        // From 10.88.0.2: two to the peer's engine, one to its agent, one to another member, and one that is closing.
        let own = parse(
            "sl local_address rem_address st
             0: 0200580A:9001 0300580A:20FB 01 0:0 0:0 0 0 0 7
             1: 0200580A:9002 0300580A:20FB 01 0:0 0:0 0 0 0 7
             2: 0200580A:9003 0300580A:1F90 01 0:0 0:0 0 0 0 7
             3: 0200580A:9004 0400580A:20FB 01 0:0 0:0 0 0 0 7
             4: 0200580A:9005 0300580A:20FB 06 0:0 0:0 0 0 0 7",
        );
        let theirs = parse(
            "0: 0000000000000000FFFF00000300580A:20FB 0000000000000000FFFF00000200580A:9001 01 0:0 0:0 0 0 0 7",
        );
        let found = forgotten(&own, &theirs, &["10.88.0.3".parse().unwrap()]);
        assert_eq!(found, [("10.88.0.2:36866".parse().unwrap(), "10.88.0.3:8443".parse().unwrap())].into());
    }
}
