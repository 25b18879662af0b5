//! Follows individual packets across the links of a network.
//!
//! A traced datagram contains a mark, which an ICMP error quotes. A traced TCP connection has an unusual segment size in its
//! SYN, and the reply acknowledges that SYN's sequence number. Neither changes in NAT or in a VXLAN tunnel.

use super::capture::{CaptureError, links};
use crate::netns;
use etherparse::{
    LaxNetSlice, LaxSlicedPacket, TcpOptionElement,
    TransportSlice::{Icmpv4, Icmpv6, Tcp, Udp},
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    os::fd::AsFd,
    time::{Duration, Instant},
};
use stead_core::MacAddress;
use stead_os::packet::{BpfInstruction, PacketSocket};
use stead_spec::{
    connections::{MAX_TRACED, TRACE_SEGMENT_SIZE},
    kubernetes::TUNNEL_PORT,
};

/// A BPF filter that accepts only unicast frames, as compiled by `tcpdump -ddd not ether multicast`. Without it, frames
/// that a bridge floods to hundreds of nodes would overflow the socket's queue.
const UNICAST_ONLY: [BpfInstruction; 4] = [
    BpfInstruction { code: 48, jt: 0, jf: 0, k: 0 },
    BpfInstruction { code: 69, jt: 0, jf: 1, k: 1 },
    BpfInstruction { code: 6, jt: 0, jf: 0, k: 0 },
    BpfInstruction { code: 6, jt: 0, jf: 0, k: 256 << 10 },
];
/// The UDP ports of VXLAN: the standard one, Linux's default, and that of the built-in pod network.
const VXLAN_PORTS: [u16; 3] = [4789, 8472, TUNNEL_PORT];
const VXLAN_HEADER_BYTES: usize = 8;
/// How often to ask whether the sender has finished.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };

/// One observation of a traced packet, or of its reply, on a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sighting {
    /// The interface name in the cluster's network namespace.
    pub device: String,
    /// `true` if the node sent the packet, `false` if it received it.
    pub is_sent: bool,
    /// The frame's destination MAC address.
    pub to: MacAddress,
    /// The capture time, since the Unix epoch.
    pub at: Duration,
    pub packet: Traced,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Traced {
    /// The number of the connection.
    pub number: u32,
    /// For TCP, the SYN's sequence number. It separates this trace from another that runs at the same time.
    pub sequence: u32,
    /// The source port, unless this is a reply.
    pub port: u16,
    /// The source address, if this is a reply.
    pub reply_from: Option<IpAddr>,
}

/// Recognises the packets of one trace.
#[derive(Debug, Default)]
struct Matcher {
    mark: Vec<u8>,
    /// The connection that each traced SYN belongs to, by its sequence number.
    numbers: BTreeMap<u32, u32>,
}

impl Matcher {
    fn identify(&mut self, frame: &[u8], may_be_tunnel: bool) -> Option<Traced> {
        let packet = LaxSlicedPacket::from_ethernet(frame).ok()?;
        let source = match packet.net? {
            LaxNetSlice::Ipv4(ip) => ip.header().source_addr().into(),
            LaxNetSlice::Ipv6(ip) => ip.header().source_addr().into(),
            LaxNetSlice::Arp(_) => return None,
        };
        let transport = packet.transport?;
        let (sequence, port) = match &transport {
            Tcp(tcp) if tcp.ack() => (tcp.acknowledgment_number().wrapping_sub(1), 0),
            Tcp(tcp) => (tcp.sequence_number(), tcp.source_port()),
            Udp(udp) => (0, udp.source_port()),
            _ => (0, 0),
        };
        let (number, is_reply) = match transport {
            Udp(udp) if may_be_tunnel && VXLAN_PORTS.contains(&udp.destination_port()) => {
                return self.identify(udp.payload().get(VXLAN_HEADER_BYTES..)?, false);
            }
            Udp(udp) => (self.marked(udp.payload())?, false),
            Icmpv4(icmp) => (self.marked(icmp.payload())?, true),
            Icmpv6(icmp) => (self.marked(icmp.payload())?, true),
            Tcp(tcp) if tcp.syn() && !tcp.ack() => {
                let size = tcp.options_iterator().find_map(|option| match option {
                    Ok(TcpOptionElement::MaximumSegmentSize(size)) => Some(size),
                    _ => None,
                })?;
                let number =
                    Some(u32::from(size.checked_sub(TRACE_SEGMENT_SIZE)?)).filter(|n| *n <= MAX_TRACED)?;
                self.numbers.insert(sequence, number);
                (number, false)
            }
            Tcp(tcp) if tcp.syn() || tcp.rst() => (*self.numbers.get(&sequence)?, true),
            _ => return None,
        };
        Some(Traced { number, sequence, port, reply_from: is_reply.then_some(source) })
    }

    /// Returns the number that follows the mark.
    fn marked(&self, payload: &[u8]) -> Option<u32> {
        let at = payload.windows(self.mark.len()).position(|window| window == self.mark)?;
        let digits = payload[at + self.mark.len()..].split(|byte| !byte.is_ascii_digit()).next()?;
        str::from_utf8(digits).ok()?.parse().ok()
    }
}

/// Watches all links of a network for traced packets.
#[derive(Debug)]
pub struct PacketTracer {
    socket: PacketSocket,
    names: BTreeMap<u32, String>,
    matcher: Matcher,
}

impl PacketTracer {
    /// Starts watching the running network in `netns`. Blocks.
    pub fn new(netns: &str, mark: &str) -> Result<Self, CaptureError> {
        let (ns, links) = links(netns)?;
        let socket = netns::inside(ns.as_fd(), || PacketSocket::open(0, &UNICAST_ONLY))
            .map_err(|source| CaptureError::Namespace { netns: netns.to_owned(), source })?;
        let names = links.into_iter().map(|(name, index)| (index, name)).collect();
        Ok(Self { socket, names, matcher: Matcher { mark: mark.into(), ..Matcher::default() } })
    }

    /// Collects traced packets until the sender has finished and none has arrived for `quiet`. Blocks.
    pub fn gather(mut self, quiet: Duration, has_finished: impl Fn() -> bool) -> Vec<Sighting> {
        let mut buffer = vec![0; 64 << 10];
        let mut seen = Vec::new();
        let mut last = Instant::now();
        while last.elapsed() < quiet || !has_finished() {
            if !has_finished() {
                last = Instant::now();
            }
            if poll(&mut [PollFd::new(&self.socket, PollFlags::IN)], Some(&POLL_INTERVAL)) != Ok(1) {
                continue;
            }
            let Ok(frame) = self.socket.receive(&mut buffer) else { continue };
            let (Some(device), Some(to)) = (self.names.get(&frame.link), frame.bytes.first_chunk()) else {
                continue;
            };
            if let Some(packet) = self.matcher.identify(frame.bytes, true) {
                last = Instant::now();
                let (device, to) = (device.clone(), MacAddress(*to));
                seen.push(Sighting { device, is_sent: !frame.is_outgoing, to, at: frame.at, packet });
            }
        }
        seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::{
        Icmpv4Type, IpHeaders, PacketBuilder, PacketBuilderStep, icmpv4::DestUnreachableHeader,
    };
    use proptest::prelude::*;

    fn ip() -> PacketBuilderStep<IpHeaders> {
        PacketBuilder::ethernet2([2; 6], [4; 6]).single_vlan(7.try_into().unwrap()).ipv4(
            [10, 0, 0, 1],
            [10, 0, 0, 2],
            9,
        )
    }

    macro_rules! frame {
        ($builder:expr, $payload:expr) => {{
            let mut frame = Vec::new();
            $builder.write(&mut frame, $payload).unwrap();
            frame
        }};
    }

    #[test]
    fn traced_packets_and_their_replies_are_recognised() {
        let syn = |size| {
            frame!(
                ip().tcp(1, 2, 77, 1).syn().options(&[TcpOptionElement::MaximumSegmentSize(size)]).unwrap(),
                &[]
            )
        };
        let tunnelled = frame!(ip().udp(1, TUNNEL_PORT), &[&[0; 8][..], &syn(205)].concat());
        let unreachable = Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Port);
        let mut matcher = Matcher { mark: "stead-7:".into(), ..Matcher::default() };
        for (frame, expected) in [
            (frame!(ip().udp(1, 2), b"stead-7:12."), Some((12, false))),
            (frame!(ip().udp(1, 2), b"stead-8:12."), None),
            (frame!(ip().icmpv4(unreachable), b"headers stead-7:12."), Some((12, true))),
            (syn(1460), None),
            (frame!(ip().tcp(2, 1, 0, 1).syn().ack(78), &[]), None),
            (tunnelled, Some((5, false))),
            (frame!(ip().tcp(2, 1, 0, 1).syn().ack(78), &[]), Some((5, true))),
            (frame!(ip().tcp(2, 1, 0, 1).ack(78), &[]), None),
        ] {
            let found =
                matcher.identify(&frame, true).map(|packet| (packet.number, packet.reply_from.is_some()));
            assert_eq!(found, expected, "{frame:?}");
        }
    }

    proptest! {
        #[test]
        fn a_datagram_without_the_mark_is_not_traced(payload: Vec<u8>, port in prop::sample::select(&[1, 4789][..])) {
            let mut matcher = Matcher { mark: "stead-7:".into(), ..Matcher::default() };
            prop_assert_eq!(matcher.identify(&frame!(ip().udp(1, port), &payload), true), None);
        }
    }
}
