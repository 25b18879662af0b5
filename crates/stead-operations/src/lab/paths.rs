//! Reconstructs the paths of traced packets from where they were captured. Has no side effects.

use super::Lab;
use serde::Serialize;
use std::{collections::BTreeMap, net::IpAddr};
use stead_cluster_file::topology::TopologyNode;
use stead_core::NodeName;
use stead_network::tracer::Sighting;
use stead_spec::connections::Reply;

/// A node on a packet's path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Hop {
    pub node: NodeName,
    /// The outgoing interface, or the incoming interface on the last node.
    pub interface: String,
    /// The network that the interface is attached to.
    pub network: String,
}

/// A path and the number of connections that took it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TracedPath {
    /// The nodes from the sender to the last node that received the packet.
    #[serde(rename = "there")]
    pub forward: Vec<Hop>,
    /// Whether the packet reached its destination.
    pub arrives: bool,
    /// The pod or instance that the packet was for, if it arrived at one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// How the destination replied, if the trace went to a port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reply: Option<Reply>,
    /// The path of the first reply; empty if there was none.
    pub back: Vec<Hop>,
    /// The paths of all replies. Nodes limit the rate of their replies, so there may be fewer than `connections`.
    pub returns: Vec<ReturnPath>,
    pub connections: u32,
    /// Transit time of the first packet, in microseconds.
    pub took_us: u64,
}

/// A return path and the number of replies that took it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ReturnPath {
    pub hops: Vec<Hop>,
    pub replies: u32,
}

/// What the links show of one connection.
#[derive(Debug, Default)]
pub(super) struct Journey {
    /// The source port on the first link. NAT in the sender may have changed it.
    pub port: u16,
    pub forward: Vec<Hop>,
    /// The node that received the packet and did not forward it.
    pub end: Option<NodeName>,
    back: Vec<Hop>,
    /// Whether a reply came from the destination's own address.
    pub is_answered: bool,
    took_us: u64,
}

impl Journey {
    /// Returns the journey of a packet that no link has carried.
    pub(super) fn within(node: &NodeName) -> Self {
        let hop = Hop { node: node.clone(), interface: "lo".to_owned(), network: String::new() };
        Self { forward: vec![hop], end: Some(node.clone()), ..Self::default() }
    }
}

/// What the nodes know of one connection.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub arrives: bool,
    pub pod: Option<String>,
    pub reply: Option<Reply>,
}

/// Returns the journeys of the packets that left the node `from`, each with the number of its connection.
pub(super) fn journeys(
    lab: &Lab,
    from: &NodeName,
    to: IpAddr,
    sightings: &[Sighting],
) -> Vec<(u32, Journey)> {
    let mut devices: BTreeMap<String, (&TopologyNode, usize)> = BTreeMap::new();
    for place in &lab.topology().nodes {
        for (at, nic) in place.nics.iter().enumerate().filter(|(_, nic)| nic.is_physical()) {
            let link = lab.wire(&format!("{}:{}", place.name, nic.name));
            devices.extend(link.ok().map(|wire| (wire.device, (place, at))));
        }
    }
    let mut connections: BTreeMap<(u32, u32), Vec<&Sighting>> = BTreeMap::new();
    sightings.iter().for_each(|sight| {
        connections.entry((sight.packet.number, sight.packet.sequence)).or_default().push(sight)
    });
    let journey = |((number, _), mut seen): ((u32, u32), Vec<&Sighting>)| {
        seen.sort_by_key(|sight| sight.at);
        let (replies, mut sent): (Vec<&Sighting>, _) =
            seen.into_iter().partition(|s| s.packet.reply_from.is_some());
        keep_first_attempt(&mut sent);
        let (forward, end) = hops(&devices, sent.iter().copied());
        let is_answered = replies.iter().any(|sight| sight.packet.reply_from == Some(to));
        let mut replies = replies;
        keep_first_attempt(&mut replies);
        let (back, _) = hops(&devices, replies.into_iter());
        let took_us = sent.last()?.at.saturating_sub(sent.first()?.at).as_micros() as u64;
        let end = end.map(|node| node.name.clone());
        (forward.first()?.node == *from).then_some((
            number,
            Journey { port: sent.first()?.packet.port, forward, end, back, is_answered, took_us },
        ))
    };
    connections.into_iter().filter_map(journey).collect()
}

/// Removes the sightings of a retransmission. They start when the first link sends again without having received the packet.
fn keep_first_attempt(seen: &mut Vec<&Sighting>) {
    let Some(first) = seen.first().map(|sight| sight.device.clone()) else { return };
    let mut is_due = true;
    let is_repeated = |sight: &&Sighting| {
        sight.device == first && !std::mem::replace(&mut is_due, !sight.is_sent) && sight.is_sent
    };
    let end = seen.iter().position(is_repeated).unwrap_or(seen.len());
    seen.truncate(end);
}

/// Counts how many connections took each path, and returns the most used paths first.
pub(super) fn paths(connections: impl IntoIterator<Item = (Journey, Outcome)>) -> Vec<TracedPath> {
    let mut found: Vec<TracedPath> = Vec::new();
    for (Journey { forward, back, took_us, .. }, Outcome { arrives, pod, reply }) in connections {
        let same = |path: &TracedPath| {
            (&path.forward, path.arrives, &path.pod, path.reply) == (&forward, arrives, &pod, reply)
        };
        let at = found.iter().position(same).unwrap_or_else(|| {
            let (back, returns) = (Vec::new(), Vec::new());
            found.push(TracedPath { forward, arrives, pod, reply, back, returns, connections: 0, took_us });
            found.len() - 1
        });
        found[at].count(back);
    }
    found.sort_by(|a, b| (b.connections, &a.forward, &a.pod).cmp(&(a.connections, &b.forward, &b.pod)));
    found
}

/// Returns a packet's hops in order, and the node at which the packet ended. That node is `None` if the packet was sent
/// or forwarded but never received.
fn hops<'a>(
    devices: &BTreeMap<String, (&'a TopologyNode, usize)>,
    seen: impl Iterator<Item = &'a Sighting>,
) -> (Vec<Hop>, Option<&'a TopologyNode>) {
    let (mut hops, mut last): (Vec<Hop>, _) = (Vec::new(), None);
    for sight in seen {
        let Some((place, at)) = devices.get(&sight.device) else { continue };
        let nic = &place.nics[*at];
        // Bridges flood frames for unknown MAC addresses, so count a received frame only on the node that it is
        // addressed to. Compare with all of the node's interfaces, because a bond uses one MAC address on all its
        // links.
        if !sight.is_sent && place.nics.iter().all(|own| own.mac != sight.to) {
            continue;
        }
        let hop = Hop { node: place.name.clone(), interface: nic.name.clone(), network: nic.network.clone() };
        if sight.is_sent {
            hops.push(hop);
            last = None;
        } else {
            last = Some((*place, hop));
        }
    }
    match last {
        Some((place, hop)) => {
            hops.push(hop);
            (hops, Some(place))
        }
        None => (hops, None),
    }
}

impl TracedPath {
    /// Adds a connection whose reply took the path `back`.
    fn count(&mut self, back: Vec<Hop>) {
        self.connections += 1;
        if self.back.is_empty() {
            self.back.clone_from(&back);
        }
        match self.returns.iter_mut().find(|path| path.hops == back) {
            Some(path) => path.replies += 1,
            None if back.is_empty() => {}
            None => self.returns.push(ReturnPath { hops: back, replies: 1 }),
        }
    }

    /// Formats the path as `node1 -> router1 -> tester1`, and says at its end if the packet was lost or not accepted.
    pub fn text(&self) -> String {
        let mut text = names(&self.forward).join(" -> ");
        text.extend(self.pod.as_ref().map(|pod| format!(" -> {pod}")));
        text + match self.reply {
            Some(Reply::Refused) => " -> refused",
            _ if !self.arrives => " -> lost",
            Some(Reply::None) => " -> no reply",
            Some(Reply::Accepted) | None => "",
        }
    }

    /// Formats each return path that differs from the forward path, with its share if the replies took several.
    pub fn asymmetric_returns(&self) -> Vec<String> {
        let (forward, total) =
            (names(&self.forward), self.returns.iter().map(|path| path.replies).sum::<u32>());
        let text = |ReturnPath { hops, replies }: &ReturnPath| {
            let back = names(hops);
            let end = if back.last() == forward.first() { "" } else { " -> lost" };
            let share =
                if *replies < total { format!("  ({replies} of {total} replies)") } else { String::new() };
            back.iter().rev().ne(&forward).then(|| format!("{}{end}{share}", back.join(" -> ")))
        };
        self.returns.iter().filter_map(text).collect()
    }
}

fn names(hops: &[Hop]) -> Vec<&str> {
    hops.iter().map(|hop| hop.node.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::tests::lab;
    use std::{collections::BTreeSet, time::Duration};
    use stead_core::MacAddress;
    use stead_network::tracer::Traced;

    #[test]
    fn paths_are_built_from_captured_packets() {
        let lab = lab();
        let mac = |node: &str, network: &str| lab.topology().node(node).unwrap().nic_on(network).unwrap().mac;
        let device = |node: &str, nic: usize| lab.devices[&node.parse().unwrap()][nic].clone().unwrap();
        let sight = |node: &str, nic: usize, is_sent: bool, to: MacAddress, at: u64, number: u32| Sighting {
            device: device(node, nic),
            is_sent,
            to,
            packet: Traced {
                number,
                sequence: 0,
                port: 0,
                reply_from: (at >= 10).then_some([10, 1, 2, 221].into()),
            },
            at: Duration::from_micros(at),
        };
        let mut sightings = Vec::new();
        for (number, there, back) in
            [(1, "router1", "router2"), (2, "router2", "router2"), (3, "router1", "router1")]
        {
            let (into, out) = (mac(there, "inside"), mac("tester1", "outside"));
            sightings.extend([
                sight("node1", 1, true, into, 1, number),
                sight(there, 1, false, into, 2, number),
                // The bridge flooded this frame.
                sight("router2", 1, false, mac("router1", "lan"), 2, number),
                sight(there, 2, true, out, 3, number),
                sight("tester1", 1, false, out, 4, number),
                sight("tester1", 1, true, mac(back, "outside"), 10, number),
                sight(back, 1, true, mac("node1", "inside"), 11, number),
                sight("node1", 1, false, mac("node1", "inside"), 12, number),
            ]);
        }
        // This packet is lost twice.
        sightings.extend([1, 5].map(|at| sight("node1", 1, true, mac("router1", "inside"), at, 4)));
        let to = "10.1.2.221".parse().unwrap();
        let journeys = journeys(&lab, &"node1".parse().unwrap(), to, &sightings).into_iter();
        let found = paths(journeys.map(|(_, journey)| {
            let outcome = Outcome { arrives: journey.is_answered, ..Outcome::default() };
            (journey, outcome)
        }));
        let shown: Vec<(String, u32)> = found.iter().map(|path| (path.text(), path.connections)).collect();
        let want =
            [("node1 -> router1 -> tester1", 2), ("node1 -> lost", 1), ("node1 -> router2 -> tester1", 1)];
        assert_eq!(shown, want.map(|(text, n)| (text.to_owned(), n)));
        assert_eq!(found[0].asymmetric_returns(), ["tester1 -> router2 -> node1  (1 of 2 replies)"]);
        assert_eq!((found[2].asymmetric_returns().len(), found[0].took_us), (0, 3));
        let devices: BTreeSet<String> = lab.wires().into_iter().map(|wire| wire.device).collect();
        assert_eq!(devices.len(), 2 + 3 + 3 + 2);
    }
}
