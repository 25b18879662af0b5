//! The addresses that move between Kubernetes nodes: the load balancer pools and the API address.

use super::{IpFamily, Kubernetes, fail};
use crate::{
    ClusterSpec, Network, ResolvedNode,
    check::{overlap, prefixes_of},
};
use ipnet::IpNet;
use std::{cell::LazyCell, collections::BTreeSet, net::IpAddr, ops::RangeInclusive};
use stead_core::KeyError;

/// An address that is in use.
struct Used {
    address: IpAddr,
    /// Such as "the address of node1".
    owner: String,
    /// Whether it belongs to a router, a tester, a gateway or a name server.
    is_of_other_machine: bool,
}

impl Used {
    fn api(address: IpAddr) -> Self {
        Self { address, owner: "the API address".to_owned(), is_of_other_machine: false }
    }
}

/// Returns the addresses of the host, the gateways, the name servers and all nodes, and those that no interface can have.
fn used_addresses(spec: &ClusterSpec) -> Vec<Used> {
    let mut used = Vec::new();
    let mut add = |addresses: &mut dyn Iterator<Item = IpAddr>, owner: &str, is_of_other_machine: bool| {
        used.extend(addresses.map(|address| Used { address, owner: owner.to_owned(), is_of_other_machine }));
    };
    for network in &spec.networks {
        add(&mut network.host_addresses().iter().map(IpNet::addr), "the host's address", false);
    }
    for node in spec.resolve() {
        let own = node.nics.iter().flat_map(|nic| &nic.addresses);
        add(&mut own.map(IpNet::addr), &format!("the address of {}", node.name), !node.is_member);
        let hops = spec.routes_of(&node).into_iter().flat_map(|(_, rule)| &rule.via);
        add(&mut hops.filter_map(|hop| hop.parse().ok()), "the next hop of a route", true);
    }
    for network in &spec.networks {
        add(&mut network.gateways().into_iter(), "the gateway", true);
        add(&mut network.dns_servers().into_iter(), "a name server", true);
        add(&mut prefixes_of(network).map(|(_, prefix)| prefix.network()), "the network address", false);
        add(&mut network.ipv4.iter().map(|prefix| prefix.broadcast().into()), "the broadcast address", false);
    }
    used
}

impl ClusterSpec {
    /// Returns the addresses that Services must not take, apart from those of the Kubernetes nodes.
    pub fn other_addresses(&self) -> BTreeSet<IpAddr> {
        let of_members = self.members().into_iter().flat_map(|node| node.nics).flat_map(|nic| nic.addresses);
        let all = BTreeSet::from_iter(used_addresses(self).into_iter().map(|used| used.address));
        &all - &of_members.map(|address| address.addr()).collect()
    }

    /// Checks that the file's load balancer ranges contain no address of another machine. A stored cluster is exempt, because
    /// its nodes skip such addresses.
    pub(crate) fn check_load_balancer_ranges(&self) -> Result<(), KeyError> {
        for cluster in self.split() {
            let ranges =
                cluster.kubernetes.iter().flat_map(|options| options.load_balancer_cidrs.iter().flatten());
            let used = LazyCell::new(|| used_addresses(&cluster));
            for (at, range) in ranges.enumerate() {
                check_unused(at, &range.trunc(), used.iter()).map_err(|error| cluster.locate(error))?;
            }
        }
        Ok(())
    }
}

fn check_unused<'a>(
    at: usize,
    range: &IpNet,
    mut used: impl Iterator<Item = &'a Used>,
) -> Result<(), KeyError> {
    match used.find(|used| range.contains(&used.address)) {
        Some(Used { address, owner, .. }) => {
            fail(&format!("load_balancer_cidrs[{at}]"), format!("{range} contains {address}, {owner}"))
        }
        None => Ok(()),
    }
}

/// Returns the network that contains a range, or else the reason why the nodes cannot serve that range.
fn network_of<'a>(spec: &'a ClusterSpec, range: &IpNet) -> Result<&'a Network, String> {
    let contains = |network: &&Network| prefixes_of(network).any(|(_, prefix)| prefix.contains(range));
    spec.networks.iter().find(contains).ok_or_else(|| {
        let all =
            Vec::from_iter(spec.networks.iter().flat_map(prefixes_of).map(|(_, prefix)| prefix.to_string()));
        format!("is outside the cluster's networks ({})", all.join(", "))
    })
}

/// Checks that the API address is free, and that every control plane can hold it.
fn check_api_address(
    spec: &ClusterSpec,
    address: IpAddr,
    control_planes: &[ResolvedNode],
    used: &[Used],
) -> Result<(), String> {
    let network = &network_of(spec, &address.into())?.name;
    if let Some(node) = control_planes.iter().find(|node| node.nic_on(network).is_none()) {
        return Err(format!("is in network {network}, which the control plane {} is not on", node.name));
    }
    used.iter().find(|used| used.address == address).map_or(Ok(()), |used| Err(format!("is {}", used.owner)))
}

/// Returns the pools for Services of type LoadBalancer. By default, they are in the engine network of the first member.
pub(super) fn load_balancers(
    spec: &ClusterSpec,
    options: &Kubernetes,
    families: &[IpFamily],
    members: &[ResolvedNode],
) -> Result<Vec<IpNet>, KeyError> {
    let mut used = used_addresses(spec);
    if let Some(address) = options.api_address {
        check_api_address(spec, address, &members[..options.control_planes() as usize], &used)
            .or_else(|reason| fail("api_address", format!("{address} {reason}")))?;
        used.push(Used::api(address));
    }
    let pools = match &options.load_balancer_cidrs {
        Some(given) => Vec::from_iter(given.iter().map(IpNet::trunc)),
        None => default_pools(spec, families, &[]),
    };
    for (at, range) in pools.iter().enumerate() {
        let reject =
            |reason: String| fail(&format!("load_balancer_cidrs[{at}]"), format!("{range} {reason}"));
        let family = IpFamily::of_range(range);
        if !families.contains(&family) {
            return reject(format!("is {family}, which is not one of the cluster's IP families"));
        }
        let network = match network_of(spec, range) {
            Ok(network) => network,
            Err(reason) => return reject(reason),
        };
        let name = &network.name;
        if members.iter().all(|node| node.nic_on(name).is_none()) {
            return reject(format!("is in network {name}, which no Kubernetes node is on"));
        }
        if options.host_routes && network.host_addresses().is_empty() {
            let reason = format!(
                "the host has no address on network {name}, which has the load balancer range {range}"
            );
            return fail("host_routes", reason);
        }
        check_unused(at, range, used.iter().filter(|used| !used.is_of_other_machine))?;
        if let Some(other) = pools[..at].iter().find(|other| overlap(other, range)) {
            return reject(format!("overlaps with {other}"));
        }
    }
    Ok(pools)
}

/// Returns a pool for each family in the engine network of the first member. They avoid the ranges `of_others`.
pub(super) fn default_pools(spec: &ClusterSpec, families: &[IpFamily], of_others: &[IpNet]) -> Vec<IpNet> {
    let mut used = used_addresses(spec);
    let api_address = spec.kubernetes.as_ref().and_then(|options| options.api_address);
    used.extend(api_address.map(Used::api));
    let members = spec.members();
    let own = members.first().and_then(|first| spec.engine_nic(first)).map_or(&[][..], |nic| &nic.addresses);
    let of = |family: &IpFamily| {
        let prefix = own.iter().find(|address| IpFamily::of_range(address) == *family)?.trunc();
        default_range(prefix, &used, of_others)
    };
    families.iter().filter_map(of).collect()
}

/// Returns the default pool in a network. If another machine is in the usual range, the pool goes below it. Routers and testers
/// are numbered upwards, so further ones do not move the pool again.
fn default_range(prefix: IpNet, used: &[Used], of_others: &[IpNet]) -> Option<IpNet> {
    let is_free = |range: &IpNet| {
        used.iter().all(|used| !range.contains(&used.address))
            && of_others.iter().all(|other| !overlap(other, range))
    };
    let is_usual =
        |range: &IpNet| used.iter().all(|used| used.is_of_other_machine || !range.contains(&used.address));
    let usual = candidates(prefix, 2..=2).into_iter().find(is_usual).filter(is_free);
    let last_position = 4 + of_others.len() as u32;
    usual.or_else(|| candidates(prefix, 2..=last_position).into_iter().find(is_free))
}

/// Returns subnets of a network that are usually unused, in order of preference.
///
/// In a large IPv6 prefix, the candidates lie above the addresses of nodes and leases. Otherwise the first candidates are an
/// eighth of the network, but at most 256 addresses, and the later ones are smaller. `from_end` has their positions, where 2 is
/// the second-to-last subnet of its size. This leaves the lower half of the network and the last subnet for nodes and leases.
fn candidates(prefix: IpNet, from_end: RangeInclusive<u32>) -> Vec<IpNet> {
    let subnet = |start: u128, host_bits: u8| {
        let start = match prefix {
            IpNet::V4(_) => IpAddr::V4(u32::try_from(start).ok()?.into()),
            IpNet::V6(_) => IpAddr::V6(start.into()),
        };
        IpNet::new(start, prefix.max_prefix_len() - host_bits).ok().filter(|range| prefix.contains(range))
    };
    let host_bits = prefix.max_prefix_len() - prefix.prefix_len();
    let last = match prefix {
        IpNet::V6(net) if host_bits >= 20 => {
            return (2..10).filter_map(|part| subnet(u128::from(net.network()) | part << 16, 16)).collect();
        }
        IpNet::V6(net) => u128::from(net.broadcast()),
        IpNet::V4(net) => u32::from(net.broadcast()).into(),
    };
    let sizes = (2..=host_bits.saturating_sub(3).clamp(2, 8)).rev();
    let all = sizes.flat_map(|bits| from_end.clone().map(move |position| (bits, u128::from(position))));
    all.filter_map(|(bits, position)| subnet(last.checked_sub((position << bits) - 1)?, bits)).collect()
}
