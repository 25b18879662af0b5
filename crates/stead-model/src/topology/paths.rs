//! Computes each node's routes from the shortest paths through forwarding nodes and from the file's static routes.

use super::{Place, Topology};
use crate::{
    cluster::{
        RouteRule,
        lab::{NODE, ROUTER, TESTER},
    },
    node::SharedRoute,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::{collections::VecDeque, mem, net::IpAddr};

/// A key path and a message that describes the problem.
type Fault = (String, String);

/// The index of the management network. Forwarding over it would bypass the topology.
const MANAGEMENT: usize = 0;

impl Topology {
    /// Computes each node's routes to the networks that it is not attached to. Each route takes the fewest hops and
    /// lists all equal-cost next hops.
    pub(super) fn paths(&self) -> Vec<Vec<SharedRoute>> {
        let mut routes = vec![Vec::new(); self.nodes.len()];
        let on: Vec<Vec<usize>> = self.nodes.iter().map(|place| self.networks_of(place)).collect();
        let mut routers: Vec<Vec<usize>> = vec![Vec::new(); self.networks.len()];
        for (node, _) in self.nodes.iter().enumerate().filter(|(_, place)| place.forwards) {
            on[node].iter().for_each(|net| routers[*net].push(node));
        }
        if routers.iter().all(Vec::is_empty) {
            return routes;
        }
        for (target, network) in self.networks.iter().enumerate().skip(MANAGEMENT + 1) {
            for to in &network.prefixes {
                let has_family = |net: usize| self.networks[net].prefixes.iter().any(|p| is_alike(p, to));
                let far = distances(target, &on, &routers, has_family);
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
                            Some((far[router]?, address))
                        })
                        .collect();
                    // A router's best next hop is strictly closer to the target than the router itself, so routes
                    // cannot loop.
                    let nearest = hops.iter().map(|(far, _)| *far).min();
                    let via = hops.into_iter().filter(|(far, _)| Some(*far) == nearest).map(|(_, hop)| hop);
                    own.extend(route(*to, via));
                }
            }
        }
        routes
    }

    /// Returns the networks on which a node has an address, excluding the management network.
    fn networks_of(&self, place: &Place) -> Vec<usize> {
        let is_on =
            |net: &usize| place.on(&self.networks[*net].name).is_some_and(|nic| !nic.addresses.is_empty());
        (MANAGEMENT + 1..self.networks.len()).filter(is_on).collect()
    }

    /// Expands a static route rule into one route for each prefix of its destination.
    pub(super) fn given(&self, node: usize, key: &str, rule: &RouteRule) -> Result<Vec<SharedRoute>, Fault> {
        let to = self.destinations(&rule.to).ok_or_else(|| {
            (format!("{key}.to"), format!("{:?} is not a network, a prefix or `default`", rule.to))
        })?;
        let mut hops = Vec::new();
        for word in &rule.via {
            hops.extend(self.hops(node, word).map_err(|why| (format!("{key}.via"), why))?);
        }
        let routes: Vec<SharedRoute> = to
            .iter()
            .filter_map(|to| {
                route(*to, hops.iter().copied().filter(|hop| hop.is_ipv4() == to.addr().is_ipv4()))
            })
            .collect();
        if routes.is_empty() && !hops.is_empty() {
            let why = format!("no next hop has an address in the same family as {}", rule.to);
            return Err((format!("{key}.via"), why));
        }
        Ok(routes)
    }

    fn destinations(&self, word: &str) -> Option<Vec<IpNet>> {
        if word == "default" {
            return Some(vec![Ipv4Net::default().into(), Ipv6Net::default().into()]);
        }
        if let Some(network) = self.networks.iter().find(|network| network.name == word) {
            return Some(network.prefixes.clone());
        }
        let prefix = word.parse::<IpNet>().or_else(|_| word.parse::<IpAddr>().map(IpNet::from)).ok()?;
        Some(vec![prefix.trunc()])
    }

    /// Resolves a next hop to IP addresses.
    fn hops(&self, node: usize, word: &str) -> Result<Vec<IpAddr>, String> {
        let own = &self.nodes[node];
        if let Ok(address) = word.parse::<IpAddr>() {
            let mut prefixes = own.nics.iter().flat_map(|nic| &nic.addresses);
            return match prefixes.any(|prefix| prefix.contains(&address)) {
                true => Ok(vec![address]),
                false => Err(format!("{} cannot reach {address}, which is not on any of its networks", own.name)),
            };
        }
        let (name, network) = word.split_once(':').map_or((word, None), |(name, net)| (name, Some(net)));
        let is_meant = |place: &&Place| place.name.as_str() == name || place.role.as_str() == name;
        let meant: Vec<&Place> =
            self.nodes.iter().filter(is_meant).filter(|place| place.name != own.name).collect();
        if meant.is_empty() {
            // A valid role may currently have no nodes.
            return match [NODE, ROUTER, TESTER].contains(&name) || own.role.as_str() == name {
                true => Ok(Vec::new()),
                false => Err(format!("{name} is neither a node nor a role")),
            };
        }
        let hops: Vec<IpAddr> = meant.iter().flat_map(|place| own.ways_to(place, network)).collect();
        if hops.is_empty() {
            let on =
                network.map_or("not on a common network".to_owned(), |net| format!("not both on network {net}"));
            return Err(format!("{} cannot reach {name}, because they are {on}", own.name));
        }
        Ok(hops)
    }
}

impl Place {
    /// Returns another node's addresses on the networks that both share, or only on `network`. The management network
    /// is used only if they share no other.
    fn ways_to(&self, other: &Self, network: Option<&str>) -> Vec<IpAddr> {
        let shared = self.nics.iter().enumerate().filter(|(_, nic)| !nic.addresses.is_empty());
        let wanted = shared.filter(|(_, nic)| network.is_none_or(|network| network == nic.network));
        let ways: Vec<(usize, Vec<IpAddr>)> = wanted
            .filter_map(|(at, nic)| {
                let addresses = other.on(&nic.network)?.addresses.iter().map(IpNet::addr).collect();
                Some((at, addresses))
            })
            .collect();
        let has_others = ways.iter().any(|(at, _)| *at != MANAGEMENT);
        ways.into_iter().filter(|(at, _)| !has_others || *at != MANAGEMENT).flat_map(|(_, all)| all).collect()
    }

    /// Returns the node's address on a network, in the same family as `like`.
    fn address(&self, network: &str, like: &IpNet) -> Option<IpAddr> {
        self.on(network)?.addresses.iter().find(|address| is_alike(address, like)).map(IpNet::addr)
    }
}

/// Builds a route, or returns `None` if there are no next hops.
fn route(to: IpNet, via: impl Iterator<Item = IpAddr>) -> Option<SharedRoute> {
    let mut via: Vec<IpAddr> = via.collect();
    via.sort();
    via.dedup();
    (!via.is_empty()).then_some(SharedRoute { to, via })
}

fn is_alike(a: &IpNet, b: &IpNet) -> bool {
    a.addr().is_ipv4() == b.addr().is_ipv4()
}

/// Returns each forwarding node's hop count to the `target` network, or `None` if it has no path.
fn distances(
    target: usize,
    on: &[Vec<usize>],
    routers: &[Vec<usize>],
    has_family: impl Fn(usize) -> bool,
) -> Vec<Option<u32>> {
    let mut far = vec![None; on.len()];
    let mut seen = vec![false; routers.len()];
    seen[target] = true;
    let mut next = VecDeque::from([(target, 0)]);
    while let Some((net, steps)) = next.pop_front() {
        for router in routers[net].iter().copied() {
            if far[router].is_some() {
                continue;
            }
            far[router] = Some(steps);
            for beyond in on[router].iter().copied().filter(|beyond| has_family(*beyond)) {
                if !mem::replace(&mut seen[beyond], true) {
                    next.push_back((beyond, steps + 1));
                }
            }
        }
    }
    far
}
