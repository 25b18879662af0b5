//! Limits the number of unauthenticated connections, without letting one client lock out the others.
//!
//! The caller is responsible for the timeout of a handshake.

use std::{collections::BTreeMap, net::IpAddr};
use tokio::sync::oneshot;

/// Tracks the connections of a listener that have not finished their handshake.
#[derive(Debug)]
pub struct HandshakeLimiter {
    capacity: usize,
    /// The connections that are still in their handshake, oldest first.
    pending: Vec<(IpAddr, oneshot::Sender<()>)>,
}

/// A connection's slot in a [`HandshakeLimiter`]. Dropping it frees the slot.
#[derive(Debug)]
pub struct Permit(oneshot::Receiver<()>);

impl HandshakeLimiter {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, pending: Vec::new() }
    }

    /// Admits a connection. If the limiter is full, it finds the address with the most pending connections and evicts
    /// the oldest of them. A client that floods the listener therefore displaces only its own connections.
    pub fn admit(&mut self, from: IpAddr) -> Permit {
        self.pending.retain(|(_, permit)| !permit.is_closed());
        if self.pending.len() >= self.capacity {
            let mut counts = BTreeMap::from([(from, 1)]);
            for (address, _) in &self.pending {
                *counts.entry(*address).or_insert(0_usize) += 1;
            }
            let most = self.pending.iter().map(|(address, _)| counts[address]).max();
            if let Some(oldest) = self.pending.iter().position(|(address, _)| Some(counts[address]) == most) {
                self.pending.remove(oldest);
            }
        }
        let (permit, evicted) = oneshot::channel();
        self.pending.push((from, permit));
        Permit(evicted)
    }
}

impl Permit {
    /// Runs a handshake. Returns `None` if the connection is evicted first.
    pub async fn run<T>(self, handshake: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = handshake => Some(done),
            _ = self.0 => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot::error::TryRecvError;

    #[test]
    fn a_flood_evicts_only_its_own_connections() {
        let (peer, attacker) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let is_kept = |permit: &mut Permit| permit.0.try_recv() == Err(TryRecvError::Empty);
        let mut limiter = HandshakeLimiter::new(3);
        let mut first = limiter.admit(peer);
        let mut flood: Vec<Permit> = (0..5).map(|_| limiter.admit(attacker)).collect();
        assert!(is_kept(&mut first));
        assert_eq!(flood.iter_mut().map(is_kept).collect::<Vec<_>>(), [false, false, false, true, true]);
        // A finished handshake frees its slot.
        drop(first);
        let _second = limiter.admit(peer);
        assert!(is_kept(&mut flood[3]));
    }
}
