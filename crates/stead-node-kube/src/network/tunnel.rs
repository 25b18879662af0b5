//! Carries pod traffic to the nodes on other networks, whose routers know nothing of the pod ranges.
//!
//! One VXLAN device reaches all of these nodes. Its packets go from one node address to another, so they take the same
//! links as the nodes' own traffic. Each node has the first address of its pod ranges on the device, which no pod gets.

use ipnet::IpNet;
use sha2::{Digest as _, Sha256};
use std::{collections::BTreeMap, net::IpAddr};
use stead_core::MacAddress;
use stead_netlink::{Netlink, NetlinkError, Tunnel};
use stead_spec::{
    kubernetes::{TUNNEL, TUNNEL_PORT},
    node::Route,
};

/// The smallest MTU with which a device can have IPv6. The kernel fragments the outer packets if necessary.
const MIN_MTU: u32 = 1280;

/// The pod ranges behind the tunnel, each with the address of its node.
pub type Peers = BTreeMap<IpNet, IpAddr>;

/// This node's end of the tunnel.
#[derive(Debug, Clone, Copy)]
pub struct End<'a> {
    pub address: IpAddr,
    pub pod_ranges: &'a [IpNet],
    /// The MTU of the interface that has `address`.
    pub link_mtu: u32,
}

/// Every node derives the same MAC address from a node's IP address, so they need not exchange any.
fn mac(node: IpAddr) -> MacAddress {
    let hash = Sha256::digest(node.to_string());
    MacAddress([0x02, hash[0], hash[1], hash[2], hash[3], hash[4]])
}

/// Returns the MTU that remains after the outer IP, UDP and VXLAN headers and the inner Ethernet header.
fn mtu(end: End<'_>) -> u32 {
    end.link_mtu.saturating_sub(if end.address.is_ipv4() { 50 } else { 70 }).max(MIN_MTU)
}

/// Changes the tunnel from `old` to `new`. Without `old` peers, the device is recreated.
pub async fn update(netlink: &Netlink, end: End<'_>, old: &Peers, new: &Peers) -> Result<(), NetlinkError> {
    if new.is_empty() {
        return netlink.delete(TUNNEL).await;
    }
    if old.is_empty() {
        let tunnel = Tunnel { local: end.address, port: TUNNEL_PORT, mac: mac(end.address), mtu: mtu(end) };
        netlink.add_tunnel(TUNNEL, tunnel).await?;
        for range in end.pod_ranges {
            netlink.add_address_to(TUNNEL, range.network().into()).await?;
        }
    }
    let index = netlink.index(TUNNEL).await?;
    for range in old.keys().filter(|range| !new.contains_key(range)) {
        netlink.remove_route(index, *range).await?;
        netlink.remove_route(index, range.network().into()).await?;
    }
    netlink
        .ensure_neighbours(TUNNEL, new.iter().map(|(range, node)| (range.network(), mac(*node))).collect())
        .await?;
    for (range, node) in new.iter().filter(|(range, node)| old.get(range) != Some(node)) {
        netlink.add_tunnel_peer(index, mac(*node), *node).await?;
        netlink.add_route(index, &Route { to: range.network().into(), via: None }).await?;
        netlink.add_route(index, &Route { to: *range, via: Some(range.network()) }).await?;
    }
    Ok(())
}
