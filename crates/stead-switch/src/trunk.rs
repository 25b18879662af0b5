//! Identifies frames that must not cross trunks. DHCP and router discovery must stay local, because each pod is the
//! DHCP server and router for its own instances.

use crate::frame::{Header, is_multicast};

/// Size of the destination and source MAC addresses.
const ADDRESSES_BYTES: usize = 12;
/// The 802.1Q EtherType. VLAN 0 marks a priority-tagged frame that belongs to no VLAN.
const TAG: [u8; 2] = [0x81, 0x00];
const IPV4: [u8; 2] = [0x08, 0x00];
const IPV6: [u8; 2] = [0x86, 0xdd];
const IPV6_HEADER_BYTES: usize = 40;
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
const DHCPV4_PORTS: [u16; 2] = [67, 68];
const DHCPV6_PORTS: [u16; 2] = [546, 547];
/// Router solicitations and advertisements.
const ROUTER_TYPES: [u8; 2] = [133, 134];

/// Returns whether a frame must stay in its pod. This applies to multicast and broadcast frames that carry DHCP,
/// DHCPv6, router solicitations or router advertisements. VLAN traffic is never filtered, because pods provide no
/// services on VLANs.
pub fn is_local(header: &Header, frame: &[u8]) -> bool {
    is_multicast(header.destination) && header.vlan == 0 && is_service(frame).unwrap_or(false)
}

/// Returns whether a frame is DHCP or router discovery, or `None` if it is truncated.
fn is_service(frame: &[u8]) -> Option<bool> {
    let (_, mut rest) = frame.split_at_checked(ADDRESSES_BYTES)?;
    if rest.starts_with(&TAG) {
        rest = rest.get(4..)?;
    }
    let (kind, packet) = rest.split_first_chunk()?;
    Some(match *kind {
        IPV4 => {
            let header_bytes = usize::from(packet.first()? & 0xf) * 4;
            // Only the first fragment of a packet contains the port numbers.
            let offset = u16::from_be_bytes([*packet.get(6)?, *packet.get(7)?]) & 0x1fff;
            *packet.get(9)? == UDP
                && offset == 0
                && DHCPV4_PORTS.contains(&udp_port(packet.get(header_bytes..)?)?)
        }
        IPV6 => {
            let inner = packet.get(IPV6_HEADER_BYTES..)?;
            match *packet.get(6)? {
                UDP => DHCPV6_PORTS.contains(&udp_port(inner)?),
                ICMPV6 => ROUTER_TYPES.contains(inner.first()?),
                _ => false,
            }
        }
        _ => false,
    })
}

/// Returns the destination port.
fn udp_port(datagram: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes([*datagram.get(2)?, *datagram.get(3)?]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        frame::FrameReader,
        switch::{Machine, Switch},
    };
    use proptest::{collection::vec, prelude::*};
    use std::{collections::VecDeque, time::Duration};

    const ALL: [u8; 6] = [0xff; 6];

    fn frame(to: [u8; 6], tag: &[u8], packet: &[u8]) -> Vec<u8> {
        [&to[..], &[2, 0, 0, 0, 0, 1], tag, packet].concat()
    }
    /// Includes one word of IP options, so that the header length field matters.
    fn udp4(port: u16) -> Vec<u8> {
        let mut packet = vec![0; 2 + 24 + 8];
        packet[..3].copy_from_slice(&[8, 0, 0x46]);
        packet[2 + 9] = UDP;
        packet[2 + 24 + 2..][..2].copy_from_slice(&port.to_be_bytes());
        packet
    }
    fn ipv6(next: u8, inner: &[u8]) -> Vec<u8> {
        let mut packet = vec![0; 2 + IPV6_HEADER_BYTES];
        packet[..3].copy_from_slice(&[0x86, 0xdd, 0x60]);
        packet[2 + 6] = next;
        [&packet, inner].concat()
    }

    #[test]
    fn dhcp_and_router_discovery_stay_local() {
        let is_local = |frame: &[u8]| is_local(&Header::parse(frame).unwrap(), frame);
        let group = [0x33, 0x33, 0, 0, 0, 2];
        let local = [
            (ALL, udp4(67)),
            (ALL, udp4(68)),
            (group, ipv6(UDP, &[0, 0, 2, 35])),
            (group, ipv6(UDP, &[0, 0, 2, 34])),
            (group, ipv6(ICMPV6, &[133])),
            (group, ipv6(ICMPV6, &[134])),
        ];
        for (to, packet) in &local {
            assert!(is_local(&frame(*to, &[], packet)), "{packet:?}");
            assert!(is_local(&frame(*to, &[0x81, 0, 0x60, 0], packet)), "priority-tagged: {packet:?}");
            assert!(!is_local(&frame(*to, &[0x81, 0, 0, 42], packet)), "in a VLAN: {packet:?}");
            assert!(!is_local(&frame([2; 6], &[], packet)), "unicast: {packet:?}");
            // Truncated packets are not filtered.
            assert!((2..12).all(|end| !is_local(&frame(*to, &[], &packet[..end]))), "truncated: {packet:?}");
        }
        let mut fragment = udp4(67);
        fragment[2 + 7] = 9;
        let neighbour = ipv6(ICMPV6, &[135]);
        for packet in [udp4(53), fragment, neighbour, ipv6(UDP, &[0, 0, 0, 67]), vec![8, 6, 0, 1]] {
            assert!(!is_local(&frame(ALL, &[], &packet)), "{packet:?}");
        }
    }

    /// A full mesh of switches, each with some machines.
    struct Mesh {
        switches: Vec<Switch>,
        machines: usize,
    }

    impl Mesh {
        fn new(switches: usize, machines: usize) -> Self {
            let make = |own: usize| {
                let mut switch = Switch::new(machines + switches, 1);
                for _ in 0..machines {
                    switch.plug(Machine::default()).unwrap();
                }
                // The trunk to switch `n` uses port `machines + n`. A switch's port for itself stays empty.
                for other in 0..switches {
                    let port = switch.plug(Machine { is_trunk: true, ..Machine::default() }).unwrap();
                    assert_eq!(port, machines + other);
                }
                switch.unplug(machines + own);
                switch
            };
            Self { switches: (0..switches).map(make).collect(), machines }
        }

        /// Sends a frame from a machine. Returns the number of copies that each machine receives, and the number of
        /// copies sent over trunks.
        fn send(&mut self, from: usize, frame: &[u8]) -> (Vec<usize>, usize) {
            let (count, now) = (self.switches.len(), Duration::ZERO);
            let (mut got, mut carried) = (vec![0; count * self.machines], 0);
            let mut arriving = VecDeque::from([(from / self.machines, from % self.machines)]);
            while let Some((switch, port)) = arriving.pop_front() {
                self.switches[switch].receive(port, frame, now);
                while let Some(port) = self.switches[switch].take_ready() {
                    let mut bytes = Vec::new();
                    self.switches[switch].outbox(port).write_to(&mut bytes).unwrap();
                    let mut copies = 0;
                    FrameReader::default().read(&bytes, |_| copies += 1).unwrap();
                    if port < self.machines {
                        got[switch * self.machines + port] += copies;
                    } else {
                        carried += copies;
                        assert!(carried < count, "forwarding loop");
                        arriving.extend((0..copies).map(|_| (port - self.machines, self.machines + switch)));
                    }
                }
            }
            (got, carried)
        }
    }

    #[derive(Debug, Clone, Copy)]
    enum To {
        Broadcast,
        LocalBroadcast,
        Machine(usize),
    }

    proptest! {
        /// In this test, machines also move between ports. A unicast frame may miss a machine that has sent nothing
        /// since it moved, but a broadcast must reach every machine.
        #[test]
        fn any_mesh_is_one_lan_without_loops(
            (switches, machines) in (1usize..6, 1usize..4),
            traffic in vec((0usize..15, 0usize..15, 0usize..15, 0u8..6), 1..40),
        ) {
            let mut mesh = Mesh::new(switches, machines);
            let all = switches * machines;
            // The port of each address. A move swaps two entries.
            let mut places: Vec<usize> = (0..all).collect();
            let mut is_learned = vec![true; all];
            for (source, destination, other, kind) in traffic {
                let (source, destination) = (source % all, destination % all);
                let to = match kind {
                    0 => {
                        places.swap(source, other % all);
                        (is_learned[source], is_learned[other % all]) = (false, false);
                        continue;
                    }
                    1 => To::LocalBroadcast,
                    2 | 3 => To::Broadcast,
                    _ => To::Machine(destination),
                };
                let address = |n: usize| [2, 0, 0, 0, 1, n as u8];
                let target = if let To::Machine(n) = to { address(n) } else { ALL };
                let packet = if let To::LocalBroadcast = to { udp4(67) } else { udp4(53) };
                let from = places[source];
                let sent = [&target[..], &address(source), &packet].concat();
                let (got, carried) = mesh.send(from, &sent);
                for (machine, copies) in got.iter().copied().enumerate() {
                    let is_near = machine / machines == from / machines;
                    match to {
                        To::Broadcast => prop_assert_eq!(copies, usize::from(machine != from)),
                        To::LocalBroadcast => prop_assert_eq!(copies, usize::from(is_near && machine != from)),
                        To::Machine(n) if machine == places[n] && machine != from && is_learned[n] => {
                            prop_assert_eq!(copies, 1);
                        }
                        To::Machine(_) => prop_assert!(copies <= usize::from(machine != from)),
                    }
                }
                if let To::Broadcast = to {
                    prop_assert_eq!(carried, switches - 1);
                    is_learned[source] = true;
                }
            }
        }
    }
}
