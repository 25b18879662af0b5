//! The MAC address table.

use crate::frame::{Header, is_multicast};
use serde::{Deserialize, Serialize};
use std::{collections::HashMap, time::Duration};
use stead_core::MacAddress;

/// Entries expire after this long without traffic, as in a Linux bridge.
pub const AGEING: Duration = Duration::from_secs(300);
/// Maximum number of learned addresses per port, which is enough for a machine full of containers. Because the limit is
/// per port, MAC flooding on one port does not affect the others.
pub const ADDRESSES_PER_PORT: usize = 1024;
/// When a port is at its address limit, its entries are scanned for expired ones at most once per this interval.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The forwarding decision for a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// Forward to the port with this index.
    Port(usize),
    /// Forward to every port except the ingress port.
    Flood,
    /// Discard, because the destination is on the ingress port.
    Filter,
}

/// A learned MAC address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LearnedAddress {
    pub address: MacAddress,
    /// 0 for untagged frames.
    pub vlan: u16,
    /// The port number, starting at 1.
    pub port: usize,
    /// Seconds since the last frame from this address.
    pub age_s: u64,
}

/// Maps each VLAN and MAC address to the port where it was last seen.
#[derive(Debug)]
pub struct Table {
    entries: HashMap<(u16, MacAddress), Entry>,
    ports: Vec<PortUsage>,
}

#[derive(Debug)]
struct Entry {
    port: usize,
    seen: Duration,
}

/// A port's usage of the table.
#[derive(Debug, Clone, Default)]
struct PortUsage {
    addresses: usize,
    swept: Option<Duration>,
}

impl Table {
    pub fn new(ports: usize) -> Self {
        Self { entries: HashMap::new(), ports: vec![PortUsage::default(); ports] }
    }

    /// Learns the source address of a frame that arrived on `port`, and returns where to forward it.
    pub fn route(&mut self, header: &Header, port: usize, now: Duration) -> Route {
        if !is_multicast(header.source) {
            self.learn((header.vlan, header.source), port, now);
        }
        if is_multicast(header.destination) {
            return Route::Flood;
        }
        match self.entries.get(&(header.vlan, header.destination)) {
            Some(entry) if now.saturating_sub(entry.seen) >= AGEING => Route::Flood,
            Some(entry) if entry.port == port => Route::Filter,
            Some(entry) => Route::Port(entry.port),
            None => Route::Flood,
        }
    }

    fn learn(&mut self, key: (u16, MacAddress), port: usize, now: Duration) {
        match self.entries.get_mut(&key) {
            Some(entry) if entry.port == port => {
                entry.seen = now;
                return;
            }
            Some(entry) => {
                self.ports[entry.port].addresses -= 1;
                self.entries.remove(&key);
            }
            None => {}
        }
        if self.ports[port].addresses >= ADDRESSES_PER_PORT {
            self.sweep(port, now);
        }
        // If the port is still at its limit, the address is not learned. Frames to that address are then flooded, so
        // they still arrive.
        if self.ports[port].addresses < ADDRESSES_PER_PORT {
            self.ports[port].addresses += 1;
            self.entries.insert(key, Entry { port, seen: now });
        }
    }

    /// Removes a port's expired entries, at most once per [`SWEEP_INTERVAL`].
    fn sweep(&mut self, port: usize, now: Duration) {
        if self.ports[port].swept.is_none_or(|swept| now.saturating_sub(swept) >= SWEEP_INTERVAL) {
            self.retain(port, |entry| now.saturating_sub(entry.seen) < AGEING);
            self.ports[port].swept = Some(now);
        }
    }

    /// Removes all entries of a port.
    pub fn forget(&mut self, port: usize) {
        self.retain(port, |_| false);
    }

    fn retain(&mut self, port: usize, is_kept: impl Fn(&Entry) -> bool) {
        self.entries.retain(|_, entry| entry.port != port || is_kept(entry));
        self.ports[port].addresses = self.entries.values().filter(|entry| entry.port == port).count();
    }

    /// Returns the unexpired entries, sorted by port.
    pub fn entries(&self, now: Duration) -> Vec<LearnedAddress> {
        let mut all: Vec<LearnedAddress> = self
            .entries
            .iter()
            .map(|((vlan, address), entry)| LearnedAddress {
                address: *address,
                vlan: *vlan,
                port: entry.port + 1,
                age_s: now.saturating_sub(entry.seen).as_secs(),
            })
            .filter(|learnt| learnt.age_s < AGEING.as_secs())
            .collect();
        all.sort_by_key(|learnt| (learnt.port, learnt.vlan, learnt.address));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    const START: Duration = Duration::ZERO;

    fn mac(n: u32) -> MacAddress {
        let [a, b, c, d] = n.to_be_bytes();
        MacAddress([2, 0, a, b, c, d])
    }
    fn header(source: u32, destination: u32, vlan: u16) -> Header {
        Header { source: mac(source), destination: mac(destination), vlan }
    }

    #[test]
    fn learned_addresses_are_used_until_they_expire() {
        let mut table = Table::new(3);
        assert_eq!(table.route(&header(1, 2, 0), 0, START), Route::Flood);
        assert_eq!(table.route(&header(2, 1, 0), 1, START), Route::Port(0));
        assert_eq!(table.route(&header(3, 1, 0), 0, START), Route::Filter);
        // Addresses are learned per VLAN.
        assert_eq!(table.route(&header(2, 1, 7), 1, START), Route::Flood);
        // The address moves to another port.
        assert_eq!(table.route(&header(1, 2, 0), 2, START), Route::Port(1));
        assert_eq!(table.route(&header(2, 1, 0), 1, START), Route::Port(2));
        assert_eq!(table.route(&header(2, 1, 0), 1, AGEING), Route::Flood);
        let group = Header { source: mac(2), destination: MacAddress([0xff; 6]), vlan: 0 };
        assert_eq!(table.route(&group, 1, AGEING), Route::Flood);
        assert_eq!(table.entries(AGEING).len(), 1);
        table.forget(1);
        assert_eq!(table.entries(AGEING), []);
    }

    #[test]
    fn mac_flooding_does_not_affect_other_ports() {
        let mut table = Table::new(2);
        table.route(&header(0, 1, 0), 0, START);
        for n in 1..=2 * ADDRESSES_PER_PORT as u32 {
            table.route(&header(n, 0, 0), 1, START);
        }
        assert_eq!(table.entries.len(), ADDRESSES_PER_PORT + 1);
        assert_eq!(table.route(&header(9, 0, 0), 1, START), Route::Port(0));
        // Expired entries free up space.
        table.route(&header(u32::MAX, 0, 0), 1, AGEING);
        assert_eq!(table.entries(AGEING).len(), 1);
    }

    proptest! {
        /// The table agrees with a trivial model, which forwards a frame to the port where its destination was last
        /// seen as a source address.
        #[test]
        fn frames_go_where_their_destination_was_last_seen(
            frames in vec((0u32..5, 0u32..5, 0u16..2, 0usize..4, 0u64..200), 0..60)
        ) {
            let (mut table, mut seen, mut now) = (Table::new(4), Vec::new(), START);
            for (source, destination, vlan, port, pause) in frames {
                now += Duration::from_secs(pause);
                seen.push((source, vlan, port, now));
                let last = seen.iter().rev().find(|s| (s.0, s.1) == (destination, vlan));
                let want = match last {
                    Some((.., at)) if now - *at >= AGEING => Route::Flood,
                    Some((_, _, at, _)) if *at == port => Route::Filter,
                    Some((_, _, at, _)) => Route::Port(*at),
                    None => Route::Flood,
                };
                prop_assert_eq!(table.route(&header(source, destination, vlan), port, now), want);
                for (port, share) in table.ports.iter().enumerate() {
                    prop_assert_eq!(share.addresses, table.entries.values().filter(|e| e.port == port).count());
                }
            }
        }
    }
}
