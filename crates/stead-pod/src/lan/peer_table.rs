//! Tracks which peer is at which address and which peers have a tunnel. This module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};
use stead_core::NodeName;

/// A random ID for each run of a pod. It shows whether two connections with the same pod name come from one pod with
/// several addresses, or from two different pods.
pub type SessionId = [u8; 16];

/// Maximum number of recorded rejections. It limits memory use, because connections can come from any address.
const MAX_REFUSALS: usize = 1024;

/// A pod at the other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The name in the peer's certificate.
    pub name: NodeName,
    /// Distinguishes processes that use the same pod name.
    pub session: SessionId,
    pub address: SocketAddr,
}

/// A pod's decision on a proposed tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The tunnel is accepted, and frames may follow.
    Accepted,
    /// The pod connected to itself.
    SelfConnection,
    /// The wrong pod opened the connection. The pod whose name sorts first must dial.
    WrongDirection,
    /// The two pods already have a tunnel.
    AlreadyConnected,
    /// The peer has the same name as this pod.
    DuplicateName,
    /// A different process with the peer's name already has a tunnel.
    NameInUse,
    /// The peer's addresses were removed from the peer set.
    Unlisted,
}

#[derive(Debug)]
pub struct PeerTable {
    name: NodeName,
    session: SessionId,
    tunnels: BTreeMap<NodeName, (SessionId, SocketAddr)>,
    /// The peer that last answered at each address. Entries are kept after a peer leaves the peer set.
    peers_by_address: BTreeMap<SocketAddr, NodeName>,
    /// The most recent rejection reason for each address.
    refusals: BTreeMap<SocketAddr, String>,
}

impl PeerTable {
    pub fn new(name: NodeName, session: SessionId) -> Self {
        let (tunnels, places, refusals) = Default::default();
        Self { name, session, tunnels, peers_by_address: places, refusals }
    }

    /// Decides whether to accept a tunnel with `peer`, and registers the tunnel if so.
    ///
    /// `has_dialled` is true if this pod opened the connection. `set` is the current peer set.
    pub fn claim(&mut self, peer: &Peer, has_dialled: bool, set: &BTreeSet<SocketAddr>) -> Verdict {
        if peer.session == self.session {
            return Verdict::SelfConnection;
        }
        if peer.name == self.name {
            return Verdict::DuplicateName;
        }
        if has_dialled != (self.name < peer.name) {
            return Verdict::WrongDirection;
        }
        if self.has_left(&peer.name, set) {
            // The peer may have returned at a new address and dialled first.
            let ip = peer.address.ip().to_canonical();
            let Some(known) = set.iter().find(|known| known.ip().to_canonical() == ip) else {
                return Verdict::Unlisted;
            };
            self.record_address(*known, &peer.name, set);
        }
        match self.tunnels.get(&peer.name) {
            Some((session, _)) if *session == peer.session => Verdict::AlreadyConnected,
            Some(_) => Verdict::NameInUse,
            None => {
                self.tunnels.insert(peer.name.clone(), (peer.session, peer.address));
                Verdict::Accepted
            }
        }
    }

    /// Unregisters a closed tunnel.
    pub fn release(&mut self, name: &NodeName) {
        self.tunnels.remove(name);
    }

    pub fn has_tunnel(&self, name: &NodeName) -> bool {
        self.tunnels.contains_key(name)
    }

    /// Returns the remote address of the tunnel to `name`.
    pub fn tunnel_address(&self, name: &NodeName) -> Option<SocketAddr> {
        self.tunnels.get(name).map(|(_, address)| *address)
    }

    /// Records that the peer `name` answered at `address`. Also forgets any earlier addresses of that peer that are no
    /// longer in `set`.
    pub fn record_address(&mut self, address: SocketAddr, name: &NodeName, set: &BTreeSet<SocketAddr>) {
        self.peers_by_address.retain(|known, at| at != name || set.contains(known));
        self.peers_by_address.insert(address, name.clone());
    }

    /// Returns whether a peer was removed from the peer set. Returns false for a peer that was never in the set,
    /// because this pod may simply not have discovered it yet.
    pub fn has_left(&self, name: &NodeName, set: &BTreeSet<SocketAddr>) -> bool {
        let mut places = self.peers_by_address.iter().filter(|(_, at)| *at == name).peekable();
        places.peek().is_some() && !places.any(|(known, _)| set.contains(known))
    }

    /// Records a rejection. Returns whether its reason differs from that of the previous rejection for the same
    /// address.
    pub fn record_refusal(&mut self, known: SocketAddr, reason: String) -> bool {
        if self.refusals.len() >= MAX_REFUSALS {
            self.refusals.clear();
        }
        self.refusals.insert(known, reason.clone()) != Some(reason)
    }

    /// Clears the recorded rejections for `address` once a tunnel is established.
    pub fn forget_refusals(&mut self, address: SocketAddr) {
        self.refusals.remove(&address);
        self.refusals.remove(&SocketAddr::new(address.ip(), 0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(name: &str) -> NodeName {
        NodeName::new(name).unwrap()
    }
    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    #[test]
    fn each_pair_of_pods_has_one_tunnel() {
        let mut table = PeerTable::new(name("n2"), [2; 16]);
        let set = BTreeSet::from([at(1)]);
        let peer = |who: &str, session| Peer { name: name(who), session: [session; 16], address: at(1) };
        for (who, session, has_dialled, want) in [
            ("n2", 2, true, Verdict::SelfConnection),
            ("n2", 9, true, Verdict::DuplicateName),
            ("n1", 1, true, Verdict::WrongDirection),
            ("n3", 3, false, Verdict::WrongDirection),
            ("n3", 3, true, Verdict::Accepted),
            ("n3", 3, true, Verdict::AlreadyConnected),
            ("n3", 4, true, Verdict::NameInUse),
            ("n1", 1, false, Verdict::Accepted),
        ] {
            assert_eq!(
                table.claim(&peer(who, session), has_dialled, &set),
                want,
                "{who} {session} {has_dialled}"
            );
        }
        table.release(&name("n3"));
        assert_eq!(table.claim(&peer("n3", 4), true, &set), Verdict::Accepted);
        // The peer returns at an address that is not in the set yet.
        table.release(&name("n1"));
        table.record_address(at(2), &name("n1"), &set);
        let elsewhere = BTreeSet::from([SocketAddr::from(([10, 0, 0, 9], 1))]);
        assert_eq!(table.claim(&peer("n1", 5), false, &elsewhere), Verdict::Unlisted);
        assert_eq!(table.claim(&peer("n1", 5), false, &set), Verdict::Accepted);
        assert!(!table.has_left(&name("n1"), &set));
    }

    #[test]
    fn a_peer_has_left_when_none_of_its_addresses_is_in_the_set() {
        let mut table = PeerTable::new(name("n2"), [2; 16]);
        let set = |ports: &[u16]| ports.iter().copied().map(at).collect::<BTreeSet<_>>();
        assert!(!table.has_left(&name("n1"), &set(&[])), "a peer that was never in the set has not left");
        table.record_address(at(1), &name("n1"), &set(&[1, 2]));
        table.record_address(at(2), &name("n1"), &set(&[1, 2]));
        assert!(!table.has_left(&name("n1"), &set(&[2])));
        assert!(table.has_left(&name("n1"), &set(&[3])));
        // The peer returns at a new address, and another pod takes over the old address.
        table.record_address(at(3), &name("n1"), &set(&[2, 3]));
        table.record_address(at(2), &name("n3"), &set(&[2, 3]));
        assert!(!table.has_left(&name("n1"), &set(&[2, 3])));
        assert!(table.has_left(&name("n1"), &set(&[2])));
        assert_eq!(table.peers_by_address.len(), 2);
    }
}
