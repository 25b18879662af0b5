//! Computes each node's routes. They come from two sources: the shortest paths through forwarding nodes, and the static
//! routes in the cluster file.

use super::{Topology, TopologyNode};
use crate::{
    RouteRule,
    lab::{NODE, ROUTER, TESTER},
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::{collections::VecDeque, mem, net::IpAddr};
use stead_core::{KeyError, ParseError};
use stead_spec::node::SharedRoute;

/// The index of the management network. It is never used for forwarding, because all nodes are attached to it and
/// traffic would bypass the topology.
const MANAGEMENT: usize = 0;

impl Topology {
    /// Computes each node's routes to the networks that it is not attached to. Each route takes the fewest hops and
    /// lists all equal-cost next hops.
    pub(crate) fn shortest_routes(&self) -> Vec<Vec<SharedRoute>> {
        let mut routes = vec![Vec::new(); self.nodes.len()];
        let on: Vec<Vec<usize>> = self.nodes.iter().map(|topo_node| self.networks_of(topo_node)).collect();
        let mut routers: Vec<Vec<usize>> = vec![Vec::new(); self.networks.len()];
        for (node, _) in self.nodes.iter().enumerate().filter(|(_, topo_node)| topo_node.forwards) {
            on[node].iter().for_each(|net| routers[*net].push(node));
        }
        if routers.iter().all(Vec::is_empty) {
            return routes;
        }
        for (target, network) in self.networks.iter().enumerate().skip(MANAGEMENT + 1) {
            for to in &network.prefixes {
                let has_family = |net: usize| self.networks[net].prefixes.iter().any(|p| same_family(p, to));
                let distance = distances(target, &on, &routers, has_family);
                for (node, own) in routes.iter_mut().enumerate() {
                    if on[node].contains(&target) {
                        continue;
                    }
                    let neighbours =
                        on[node].iter().flat_map(|net| routers[*net].iter().map(move |r| (*net, *r)));
                    let hops: Vec<(u32, IpAddr)> = neighbours
                        .filter(|(_, router)| *router != node)
                        .filter_map(|(net, router)| {
                            let address = self.nodes[router].address(&self.networks[net].name, to)?;
                            Some((distance[router]?, address))
                        })
                        .collect();
                    // A router's best next hop is strictly closer to the target than the router itself, so routes
                    // cannot loop.
                    let nearest = hops.iter().map(|(distance, _)| *distance).min();
                    let via = hops
                        .into_iter()
                        .filter(|(distance, _)| Some(*distance) == nearest)
                        .map(|(_, hop)| hop);
                    own.extend(route(*to, via));
                }
            }
        }
        routes
    }

    /// Returns the networks on which a node has an address, excluding the management network.
    fn networks_of(&self, topo_node: &TopologyNode) -> Vec<usize> {
        let is_on = |net: &usize| {
            topo_node.nic_on(&self.networks[*net].name).is_some_and(|nic| !nic.addresses.is_empty())
        };
        (MANAGEMENT + 1..self.networks.len()).filter(is_on).collect()
    }

    /// Expands a static route rule into one route for each prefix of its destination.
    pub(super) fn static_routes(
        &self,
        node: usize,
        key: &str,
        rule: &RouteRule,
    ) -> Result<Vec<SharedRoute>, KeyError> {
        let to = self.destinations(&rule.to).ok_or_else(|| {
            KeyError::new(
                format!("{key}.to"),
                format!("{:?} is not a network, a prefix or `default`", rule.to),
            )
        })?;
        let mut hops = Vec::new();
        for text in &rule.via {
            hops.extend(self.hops(node, text).map_err(|reason| KeyError::new(format!("{key}.via"), reason))?);
        }
        let routes: Vec<SharedRoute> = to
            .iter()
            .filter_map(|to| {
                route(*to, hops.iter().copied().filter(|hop| hop.is_ipv4() == to.addr().is_ipv4()))
            })
            .collect();
        if routes.is_empty() && !hops.is_empty() {
            let reason = format!("no next hop has an address in the same family as {}", rule.to);
            return Err(KeyError::new(format!("{key}.via"), reason));
        }
        Ok(routes)
    }

    fn destinations(&self, text: &str) -> Option<Vec<IpNet>> {
        if text == "default" {
            return Some(vec![Ipv4Net::default().into(), Ipv6Net::default().into()]);
        }
        if let Some(network) = self.networks.iter().find(|network| network.name == text) {
            return Some(network.prefixes.clone());
        }
        let prefix = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)).ok()?;
        Some(vec![prefix.trunc()])
    }

    /// Resolves a next hop to IP addresses.
    fn hops(&self, node: usize, text: &str) -> Result<Vec<IpAddr>, ParseError> {
        let own = &self.nodes[node];
        if let Ok(address) = text.parse::<IpAddr>() {
            let mut prefixes = own.nics.iter().flat_map(|nic| &nic.addresses);
            return match prefixes.any(|prefix| prefix.contains(&address)) {
                true => Ok(vec![address]),
                false => Err(ParseError(format!(
                    "{} cannot reach {address}, which is not on any of its networks",
                    own.name
                ))),
            };
        }
        let (name, network) = text.split_once(':').map_or((text, None), |(name, net)| (name, Some(net)));
        let matches_name =
            |topo_node: &&TopologyNode| topo_node.name.as_str() == name || topo_node.role.as_str() == name;
        let matching: Vec<&TopologyNode> =
            self.nodes.iter().filter(matches_name).filter(|topo_node| topo_node.name != own.name).collect();
        if matching.is_empty() {
            // A valid role may currently have no nodes.
            return match [NODE, ROUTER, TESTER].contains(&name) || own.role.as_str() == name {
                true => Ok(Vec::new()),
                false => Err(ParseError(format!("{name} is neither a node nor a role"))),
            };
        }
        let hops: Vec<IpAddr> =
            matching.iter().flat_map(|topo_node| own.next_hops_to(topo_node, network)).collect();
        if hops.is_empty() {
            let on = network
                .map_or("not on a common network".to_owned(), |net| format!("not both on network {net}"));
            return Err(ParseError(format!("{} cannot reach {name}, because they are {on}", own.name)));
        }
        Ok(hops)
    }
}

impl TopologyNode {
    /// Returns the addresses that `other` has on the networks that it shares with this node. If `network` is set, only
    /// that network is considered. The management network is used only if the two nodes share no other network.
    fn next_hops_to(&self, other: &Self, network: Option<&str>) -> Vec<IpAddr> {
        let shared = self.nics.iter().enumerate().filter(|(_, nic)| !nic.addresses.is_empty());
        let selected = shared.filter(|(_, nic)| network.is_none_or(|network| network == nic.network));
        let shared_networks: Vec<(usize, Vec<IpAddr>)> = selected
            .filter_map(|(at, nic)| {
                let addresses = other.nic_on(&nic.network)?.addresses.iter().map(IpNet::addr).collect();
                Some((at, addresses))
            })
            .collect();
        let has_others = shared_networks.iter().any(|(at, _)| *at != MANAGEMENT);
        shared_networks
            .into_iter()
            .filter(|(at, _)| !has_others || *at != MANAGEMENT)
            .flat_map(|(_, all)| all)
            .collect()
    }

    /// Returns the node's address on a network, in the same family as `like`.
    fn address(&self, network: &str, like: &IpNet) -> Option<IpAddr> {
        self.nic_on(network)?.addresses.iter().find(|address| same_family(address, like)).map(IpNet::addr)
    }
}

/// Builds a route, or returns `None` if there are no next hops.
fn route(to: IpNet, via: impl Iterator<Item = IpAddr>) -> Option<SharedRoute> {
    let mut via: Vec<IpAddr> = via.collect();
    via.sort();
    via.dedup();
    (!via.is_empty()).then_some(SharedRoute { to, via })
}

fn same_family(a: &IpNet, b: &IpNet) -> bool {
    a.addr().is_ipv4() == b.addr().is_ipv4()
}

/// Returns each forwarding node's hop count to the `target` network, or `None` if it has no path.
fn distances(
    target: usize,
    on: &[Vec<usize>],
    routers: &[Vec<usize>],
    has_family: impl Fn(usize) -> bool,
) -> Vec<Option<u32>> {
    let mut distance = vec![None; on.len()];
    let mut seen = vec![false; routers.len()];
    seen[target] = true;
    let mut next = VecDeque::from([(target, 0)]);
    while let Some((net, steps)) = next.pop_front() {
        for router in routers[net].iter().copied() {
            if distance[router].is_some() {
                continue;
            }
            distance[router] = Some(steps);
            for beyond in on[router].iter().copied().filter(|beyond| has_family(*beyond)) {
                if !mem::replace(&mut seen[beyond], true) {
                    next.push_back((beyond, steps + 1));
                }
            }
        }
    }
    distance
}
