//! The annotations through which nodes learn of the addresses around them. A Node's status has only its Kubernetes addresses.

use crate::api::objects::Node;
use ipnet::IpNet;
use std::{net::IpAddr, str::FromStr};

/// A node's addresses on all of its networks, with their prefix lengths. Each Stead node sets this on its own Node.
pub const OWN: &str = "stead/addresses";
/// The addresses of everything else in the cluster file, such as routers. `stead up` sets this on a control plane.
pub const OTHERS: &str = "stead/other-addresses";

/// Formats the value of either annotation.
pub fn join<T: ToString>(addresses: impl IntoIterator<Item = T>) -> String {
    Vec::from_iter(addresses.into_iter().map(|address| address.to_string())).join(",")
}

fn list<T: FromStr>(node: &Node, annotation: &str) -> Vec<T> {
    let items = node.metadata.annotations.get(annotation).into_iter().flat_map(|text| text.split(','));
    items.filter_map(|item| item.parse().ok()).collect()
}

/// Returns whether a node is on the network of an address. A node that does not list its networks counts as being on all.
pub fn is_on_link(node: &Node, address: &IpAddr) -> bool {
    let own: Vec<IpNet> = list(node, OWN);
    own.is_empty() || own.iter().any(|network| network.contains(address))
}

/// Returns the addresses that a Node reports as taken, by itself or by other machines.
pub fn taken(node: &Node) -> impl Iterator<Item = IpAddr> {
    let of_status = node.status.addresses.iter().filter_map(|entry| entry.address.parse().ok());
    let own = list::<IpNet>(node, OWN).into_iter().map(|network| network.addr());
    of_status.chain(own).chain(list::<IpAddr>(node, OTHERS))
}
