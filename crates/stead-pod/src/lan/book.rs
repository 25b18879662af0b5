//! Tracks which peer is at which address and which peers have a tunnel. This module does no I/O.

use super::greeting::Run;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};
use stead_model::NodeName;

/// Bounds the memory used for rejections, since any address can connect.
const MAX_REFUSALS: usize = 1024;

/// A pod at the other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The name in the peer's certificate.
    pub name: NodeName,
    /// Distinguishes processes that use the same pod name.
    pub run: Run,
    pub address: SocketAddr,
}

/// A pod's decision on a proposed tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The tunnel is accepted, and frames may follow.
    Welcome,
    /// The pod connected to itself.
    Itself,
    /// The connection goes in the wrong direction: the pod with the lower name dials.
    OtherDials,
    /// The two pods already have a tunnel.
    Known,
    /// The peer has the same name as this pod.
    Namesake,
    /// A different process with the peer's name already has a tunnel.
    Taken,
    /// The peer's addresses were removed from the peer set.
    Unlisted,
}

#[derive(Debug)]
pub struct Book {
    name: NodeName,
    run: Run,
    tunnels: BTreeMap<NodeName, (Run, SocketAddr)>,
    /// The peer that last answered at each address. Entries are kept after a peer leaves the peer set.
    places: BTreeMap<SocketAddr, NodeName>,
    /// The most recent rejection reason for each address.
    refusals: BTreeMap<SocketAddr, String>,
}

impl Book {
    pub fn new(name: NodeName, run: Run) -> Self {
        let (tunnels, places, refusals) = Default::default();
        Self { name, run, tunnels, places, refusals }
    }

    /// Decides whether to accept a tunnel with `peer`, and registers the tunnel if so.
    ///
    /// `has_dialled` is true if this pod opened the connection. `set` is the current peer set.
    pub fn claim(&mut self, peer: &Peer, has_dialled: bool, set: &BTreeSet<SocketAddr>) -> Answer {
        if peer.run == self.run {
            return Answer::Itself;
        }
        if peer.name == self.name {
            return Answer::Namesake;
        }
        if has_dialled != (self.name < peer.name) {
            return Answer::OtherDials;
        }
        if self.has_left(&peer.name, set) {
            // The peer may have returned at a new address and dialled first.
            let ip = peer.address.ip().to_canonical();
            let Some(place) = set.iter().find(|place| place.ip().to_canonical() == ip) else {
                return Answer::Unlisted;
            };
            self.answered(*place, &peer.name, set);
        }
        match self.tunnels.get(&peer.name) {
            Some((run, _)) if *run == peer.run => Answer::Known,
            Some(_) => Answer::Taken,
            None => {
                self.tunnels.insert(peer.name.clone(), (peer.run, peer.address));
                Answer::Welcome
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

    /// Records that `name` answered at `address`, and forgets its addresses that are no longer in `set`.
    pub fn answered(&mut self, address: SocketAddr, name: &NodeName, set: &BTreeSet<SocketAddr>) {
        self.places.retain(|place, at| at != name || set.contains(place));
        self.places.insert(address, name.clone());
    }

    /// Returns whether a peer was removed from the peer set. A peer that was never in it has not left: other pods may
    /// have discovered it first.
    pub fn has_left(&self, name: &NodeName, set: &BTreeSet<SocketAddr>) -> bool {
        let mut places = self.places.iter().filter(|(_, at)| *at == name).peekable();
        places.peek().is_some() && !places.any(|(place, _)| set.contains(place))
    }

    /// Records a rejection, and returns whether its reason differs from the last one for that address.
    pub fn is_news(&mut self, place: SocketAddr, why: String) -> bool {
        if self.refusals.len() >= MAX_REFUSALS {
            self.refusals.clear();
        }
        self.refusals.insert(place, why.clone()) != Some(why)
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
    fn every_two_pods_have_one_tunnel() {
        let mut book = Book::new(name("n2"), [2; 16]);
        let set = BTreeSet::from([at(1)]);
        let peer = |who: &str, run| Peer { name: name(who), run: [run; 16], address: at(1) };
        for (who, run, has_dialled, want) in [
            ("n2", 2, true, Answer::Itself),
            ("n2", 9, true, Answer::Namesake),
            ("n1", 1, true, Answer::OtherDials),
            ("n3", 3, false, Answer::OtherDials),
            ("n3", 3, true, Answer::Welcome),
            ("n3", 3, true, Answer::Known),
            ("n3", 4, true, Answer::Taken),
            ("n1", 1, false, Answer::Welcome),
        ] {
            assert_eq!(book.claim(&peer(who, run), has_dialled, &set), want, "{who} {run} {has_dialled}");
        }
        book.release(&name("n3"));
        assert_eq!(book.claim(&peer("n3", 4), true, &set), Answer::Welcome);
        // The peer returns at an address that is not in the set yet.
        book.release(&name("n1"));
        book.answered(at(2), &name("n1"), &set);
        let elsewhere = BTreeSet::from([SocketAddr::from(([10, 0, 0, 9], 1))]);
        assert_eq!(book.claim(&peer("n1", 5), false, &elsewhere), Answer::Unlisted);
        assert_eq!(book.claim(&peer("n1", 5), false, &set), Answer::Welcome);
        assert!(!book.has_left(&name("n1"), &set));
    }

    #[test]
    fn a_peer_has_left_when_none_of_its_addresses_is_in_the_set() {
        let mut book = Book::new(name("n2"), [2; 16]);
        let set = |ports: &[u16]| ports.iter().copied().map(at).collect::<BTreeSet<_>>();
        assert!(!book.has_left(&name("n1"), &set(&[])), "a peer that was never in the set has not left");
        book.answered(at(1), &name("n1"), &set(&[1, 2]));
        book.answered(at(2), &name("n1"), &set(&[1, 2]));
        assert!(!book.has_left(&name("n1"), &set(&[2])));
        assert!(book.has_left(&name("n1"), &set(&[3])));
        // The peer returns at a new address, and another pod takes its old one.
        book.answered(at(3), &name("n1"), &set(&[2, 3]));
        book.answered(at(2), &name("n3"), &set(&[2, 3]));
        assert!(!book.has_left(&name("n1"), &set(&[2, 3])));
        assert!(book.has_left(&name("n1"), &set(&[2])));
        assert_eq!(book.places.len(), 2);
    }
}
