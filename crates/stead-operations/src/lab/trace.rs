//! Traces packets between nodes by watching the host side of every link.
//!
//! The source node sends a marked UDP packet to a closed port. The destination replies with an ICMP error that quotes
//! the mark, which reveals the return path. The source node only needs bash.

use super::Lab;
use ipnet::IpNet;
use serde::Serialize;
use std::{collections::BTreeMap, net::IpAddr, time::Duration};
use stead_cluster::{ClusterError, Host, access::remote, blocking::blocking, error::RequestError};
use stead_cluster_file::{ResolvedNic, topology::TopologyNode};
use stead_core::{ClusterName, NodeName};
use stead_network::capture::{PacketTracer, Sighting};

/// The first traceroute port (IANA).
const PORT: u16 = 33434;
/// A bash script that sends one packet from each of several source ports.
const SEND: &str = r#"for n in $(seq 1 "$3"); do printf '%s%s.' "$1" "$n" >"/dev/udp/$2/$4"; done"#;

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

/// Sends packets from a node to another node or address, each from a different port, and traces them. Outstanding
/// packets count as lost once no traced packet has been captured for the duration `quiet`.
///
/// # Errors
/// Fails if the node does not exist, is not running, or has no route to the destination.
pub async fn trace(
    host: &Host,
    cluster: &ClusterName,
    from: &str,
    to: &str,
    connections: u32,
    quiet: Duration,
) -> Result<Vec<TracedPath>, ClusterError> {
    let lab = Lab::open(host, cluster)?;
    let source = remote::require_node(host, cluster, from)?;
    let address = destination(&lab, from, to)?;
    let agent = remote::connect(host, cluster, from)?;
    let mark = format!("stead-{:016x}:", random()?);
    let (netns, own) = (lab.netns().to_owned(), mark.clone());
    let failed = |source| ClusterError::Watch { cluster: cluster.clone(), source: Box::new(source) };
    let watcher =
        blocking("capture packets", move || PacketTracer::new(&netns, &own)).await?.map_err(failed)?;
    let words = [&mark, &address.to_string(), &connections.to_string(), &PORT.to_string()];
    let command = [&["bash", "-c", SEND, "trace"][..], &words.map(String::as_str)].concat();
    remote::run(&agent, &command, "").await?;
    let sightings = blocking("capture packets", move || watcher.gather(quiet)).await?;
    Ok(paths(&lab, &source, address, &sightings))
}

fn random() -> Result<u64, ClusterError> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|e| ClusterError::file("read", "/dev/urandom")(e.into()))?;
    Ok(u64::from_ne_bytes(bytes))
}

/// Resolves a destination given as an address, a node, or `NODE:NETWORK`. For a node, prefers the first address that
/// the sender can reach outside the management network.
fn destination(lab: &Lab, from: &str, target: &str) -> Result<IpAddr, ClusterError> {
    if let Ok(address) = target.parse() {
        return Ok(address);
    }
    let (name, network) = target.split_once(':').map_or((target, None), |(name, net)| (name, Some(net)));
    let place = lab.topology().node(name).ok_or_else(|| ClusterError::NoNode {
        cluster: lab.cluster.clone(),
        node: name.to_owned(),
        have: lab.topology().nodes.iter().map(|place| place.name.to_string()).collect(),
    })?;
    let matches_network = |nic: &&ResolvedNic| {
        !nic.addresses.is_empty() && network.is_none_or(|net| nic.network == net || nic.name == net)
    };
    let sender = lab.topology().node(from);
    let is_reachable = |nic: &&ResolvedNic| {
        let routes = sender.iter().flat_map(|place| &place.routes);
        let is_on_link = sender.is_some_and(|place| place.nic_on(&nic.network).is_some());
        is_on_link
            || routes.into_iter().any(|route| nic.addresses.iter().any(|a| route.to.contains(&a.addr())))
    };
    let others = || place.nics.iter().skip(1).filter(matches_network);
    let nic = others()
        .find(is_reachable)
        .or_else(|| others().next())
        .or_else(|| place.nics.iter().find(matches_network));
    let address = nic.and_then(|nic| nic.addresses.first()).map(IpNet::addr);
    address.ok_or_else(|| {
        RequestError::NoAddress { node: name.to_owned(), network: network.map(str::to_owned) }.into()
    })
}

/// Reconstructs paths from the packets captured on each link, and counts how many connections took each path.
fn paths(lab: &Lab, from: &NodeName, to: IpAddr, sightings: &[Sighting]) -> Vec<TracedPath> {
    let mut devices: BTreeMap<String, (&TopologyNode, usize)> = BTreeMap::new();
    for place in &lab.topology().nodes {
        for (at, nic) in place.nics.iter().enumerate().filter(|(_, nic)| nic.is_physical()) {
            let link = lab.wire(&format!("{}:{}", place.name, nic.name));
            devices.extend(link.ok().map(|wire| (wire.device, (place, at))));
        }
    }
    let mut connections: BTreeMap<u32, Vec<&Sighting>> = BTreeMap::new();
    sightings.iter().for_each(|sight| connections.entry(sight.number).or_default().push(sight));
    let mut found: Vec<TracedPath> = Vec::new();
    for mut seen in connections.into_values() {
        seen.sort_by_key(|sight| sight.at);
        let (forward, last) = hops(&devices, seen.iter().copied().filter(|sight| !sight.is_icmp));
        let (back, _) = hops(&devices, seen.iter().copied().filter(|sight| sight.is_icmp));
        let is_first = forward.first().is_some_and(|hop| hop.node == *from);
        let arrives = last.is_some_and(|place| {
            place.nics.iter().flat_map(|nic| &nic.addresses).any(|address| address.addr() == to)
        });
        let took = seen.first().zip(seen.iter().rfind(|sight| !sight.is_icmp));
        let took_us = took.map_or(0, |(first, last)| last.at.saturating_sub(first.at).as_micros() as u64);
        let same = |path: &&mut TracedPath| path.forward == forward && path.arrives == arrives;
        match found.iter_mut().find(same) {
            Some(path) => path.count(back),
            None if is_first => {
                let mut path = TracedPath {
                    forward,
                    arrives,
                    back: Vec::new(),
                    returns: Vec::new(),
                    connections: 0,
                    took_us,
                };
                path.count(back);
                found.push(path);
            }
            // This packet was not sent by the trace.
            None => {}
        }
    }
    found.sort_by(|a, b| (b.connections, &a.forward).cmp(&(a.connections, &b.forward)));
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

    /// Formats the path as `node1 -> router1 -> tester1`, ending in `-> lost` if the packet did not arrive.
    pub fn text(&self) -> String {
        let end = if self.arrives { "" } else { " -> lost" };
        format!("{}{end}", names(&self.forward).join(" -> "))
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
    use std::collections::BTreeSet;
    use stead_core::MacAddress;

    /// Returns a lab with two routers, with all machines started.
    fn lab() -> Lab {
        let yaml = "nodes: {node: 1, router: 2, tester: 1}\naddresses: ['10.1.{net}.{index}/24']\nnetworks:\n\
                    - {name: lan}\n- {name: inside, nodes: [node, router]}\n- {name: outside, nodes: [router, tester]}\n";
        let spec = stead_cluster_file::ClusterSpec::from_yaml(
            "c",
            &format!("name: demo\nimage: incus-node\n{yaml}"),
        );
        let topology = stead_cluster_file::Topology::from_spec(&spec.unwrap()).unwrap();
        let devices = topology.nodes.iter().map(|node| {
            let names = node.nics.iter().map(|nic| Some(format!("{}-{}", node.name, nic.name)));
            (node.name.clone(), names.collect())
        });
        Lab {
            cluster: "demo".parse().unwrap(),
            devices: devices.collect(),
            topology,
            dir: "/s".into(),
            netns: "stead-demo".into(),
        }
    }

    #[test]
    fn paths_are_built_from_captured_packets() {
        let lab = lab();
        let mac = |node: &str, network: &str| lab.topology().node(node).unwrap().nic_on(network).unwrap().mac;
        let device = |node: &str, nic: usize| lab.devices[&node.parse().unwrap()][nic].clone().unwrap();
        let sight = |node: &str, nic: usize, is_sent: bool, to: MacAddress, at: u64, number: u32| Sighting {
            device: device(node, nic),
            is_sent,
            to,
            is_icmp: at >= 10,
            at: Duration::from_micros(at),
            number,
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
        sightings.push(sight("node1", 1, true, mac("router1", "inside"), 1, 4));
        let to = "10.1.2.221".parse().unwrap();
        let found = paths(&lab, &"node1".parse().unwrap(), to, &sightings);
        let shown: Vec<(String, u32)> = found.iter().map(|path| (path.text(), path.connections)).collect();
        let want =
            [("node1 -> router1 -> tester1", 2), ("node1 -> lost", 1), ("node1 -> router2 -> tester1", 1)];
        assert_eq!(shown, want.map(|(text, n)| (text.to_owned(), n)));
        assert_eq!(found[0].asymmetric_returns(), ["tester1 -> router2 -> node1  (1 of 2 replies)"]);
        assert_eq!((found[2].asymmetric_returns().len(), found[0].took_us), (0, 3));
        assert_eq!(destination(&lab, "node1", "tester1").unwrap(), to);
        assert!(destination(&lab, "node1", "tester1:inside").is_err());
        let devices: BTreeSet<String> = lab.wires().into_iter().map(|wire| wire.device).collect();
        assert_eq!(devices.len(), 2 + 3 + 3 + 2);
    }
}
