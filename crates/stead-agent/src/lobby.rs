//! Limits the number of unauthenticated connections, so that one client cannot lock out the others.
//!
//! This module decides which connection to evict when the limit is reached. The handshake timeout is left to the
//! caller.

use std::{collections::BTreeMap, net::IpAddr};
use tokio::sync::oneshot;

/// A listener's unauthenticated connections, oldest first.
#[derive(Debug)]
pub struct Lobby {
    size: usize,
    seats: Vec<(IpAddr, oneshot::Sender<()>)>,
}

/// A connection's permit in a [`Lobby`]. Dropping it releases the permit.
#[derive(Debug)]
pub struct Seat(oneshot::Receiver<()>);

impl Lobby {
    /// Creates a limiter for at most `size` connections.
    pub fn new(size: usize) -> Self {
        Self { size, seats: Vec::new() }
    }

    /// Admits a connection. At the limit, this evicts the oldest connection of the address that has the most, so a
    /// flood of idle connections displaces only its own sender.
    pub fn enter(&mut self, from: IpAddr) -> Seat {
        self.seats.retain(|(_, seat)| !seat.is_closed());
        if self.seats.len() >= self.size {
            let mut counts = BTreeMap::from([(from, 1)]);
            for (address, _) in &self.seats {
                *counts.entry(*address).or_insert(0_usize) += 1;
            }
            let most = self.seats.iter().map(|(address, _)| counts[address]).max();
            if let Some(oldest) = self.seats.iter().position(|(address, _)| Some(counts[address]) == most) {
                self.seats.remove(oldest);
            }
        }
        let (seat, taken) = oneshot::channel();
        self.seats.push((from, seat));
        Seat(taken)
    }
}

impl Seat {
    /// Runs a handshake. Returns `None` if the connection is evicted before the handshake completes.
    pub async fn during<T>(self, handshake: impl Future<Output = T>) -> Option<T> {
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
    fn a_flood_takes_only_its_own_seats() {
        let (peer, stranger) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let is_kept = |seat: &mut Seat| seat.0.try_recv() == Err(TryRecvError::Empty);
        let mut lobby = Lobby::new(3);
        let mut first = lobby.enter(peer);
        let mut flood: Vec<Seat> = (0..5).map(|_| lobby.enter(stranger)).collect();
        assert!(is_kept(&mut first));
        assert_eq!(flood.iter_mut().map(is_kept).collect::<Vec<_>>(), [false, false, false, true, true]);
        // A closed connection frees its permit.
        drop(first);
        let _second = lobby.enter(peer);
        assert!(is_kept(&mut flood[3]));
    }
}
