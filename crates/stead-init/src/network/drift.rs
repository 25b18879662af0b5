//! Finds the parts of the node's network configuration that the kernel no longer has. Setting an interface down, for
//! example, permanently removes its IPv6 addresses and its routes.

use super::Step;
use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr};
use stead_netlink::{Netlink, NetlinkError};
use stead_spec::node::{NetworkSpec, Route, SharedRoute};

/// The kernel's state.
#[derive(Debug, Default)]
pub struct Observed {
    pub links: BTreeSet<String>,
    /// The links that are administratively down. A link without a carrier is not among them.
    pub down: BTreeSet<String>,
    /// The addresses of all links, so that one which was moved to a bridge is not missing.
    pub addresses: BTreeSet<IpAddr>,
    /// The destinations of the main table, including those that other programs have added.
    pub destinations: BTreeSet<IpNet>,
    /// The destination and a next hop of each route that the topology has added.
    pub topology_hops: BTreeSet<(IpNet, IpAddr)>,
}

impl Observed {
    pub async fn read(netlink: &Netlink) -> Result<Self, NetlinkError> {
        let mut observed = Self::default();
        for link in netlink.links().await? {
            observed.down.extend((!link.is_up).then(|| link.name.clone()));
            observed.links.insert(link.name);
        }
        observed.addresses.extend(netlink.addresses(None).await?.iter().map(|address| address.net.addr()));
        for route in netlink.routes().await?.into_iter().filter(|route| route.is_in_main_table) {
            observed.destinations.insert(route.to);
            if route.is_shared {
                observed.topology_hops.extend(route.gateways.into_iter().map(|hop| (route.to, hop)));
            }
        }
        Ok(observed)
    }
}

/// A setting that is not in effect.
#[derive(Debug)]
pub struct Missing {
    pub description: String,
    pub repair: Step,
}

/// Returns what is missing, in the order in which it must be repaired. `routes` replaces the spec's shared routes.
pub fn missing(spec: &NetworkSpec, routes: &[SharedRoute], kernel: &Observed) -> Vec<Missing> {
    let mut missing = Vec::new();
    let mut add = |description: String, repair: Step| missing.push(Missing { description, repair });
    // The boot has warned about the interfaces that do not exist.
    let interfaces = Vec::from_iter(spec.interfaces.iter().filter(|own| kernel.links.contains(&own.name)));
    for interface in &interfaces {
        let name = &interface.name;
        if kernel.down.contains(name) {
            add(format!("{name} is down"), Step::Up(name.clone()));
        }
        for &address in interface.addresses.iter().filter(|own| !kernel.addresses.contains(&own.addr())) {
            add(format!("{name} lacks the address {address}"), Step::Address { name: name.clone(), address });
        }
    }
    for interface in &interfaces {
        // The kernel adds the route to an address's own network when it gets the address, or the interface comes up.
        let is_set_up =
            |own: &&IpNet| kernel.addresses.contains(&own.addr()) && !kernel.down.contains(&interface.name);
        let networks = interface
            .addresses
            .iter()
            .filter(is_set_up)
            .filter(|own| own.prefix_len() < own.max_prefix_len());
        let direct = networks.map(|own| Route { to: own.trunc(), via: None });
        let all = direct.chain(interface.routes.iter().cloned());
        for route in all.filter(|own| !kernel.destinations.contains(&own.to.trunc())) {
            let repair = Step::Route { name: interface.name.clone(), route: route.clone() };
            add(format!("the route to {} is missing", route.to), repair);
        }
    }
    for route in routes {
        if let Some(hop) =
            route.via.iter().find(|hop| !kernel.topology_hops.contains(&(route.to.trunc(), **hop)))
        {
            add(format!("the route to {} via {hop} is missing", route.to), Step::SharedRoute(route.clone()));
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_the_kernel_lacks_are_reported() {
        let spec: NetworkSpec = serde_json::from_str(
            r#"{"routes":[{"to":"10.9.0.0/24","via":["10.0.0.3","10.0.0.4"]}],"interfaces":[
            {"name":"eth0","addresses":["10.0.0.2/24","fd00::2/64"],"routes":[{"to":"0.0.0.0/0","via":"10.0.0.1"}]},
            {"name":"eth7","addresses":["10.0.7.2/24"]}]}"#,
        )
        .unwrap();
        let found = |kernel: &Observed| {
            Vec::from_iter(missing(&spec, &spec.routes, kernel).into_iter().map(|one| one.description))
        };
        let hop = |at: usize| (spec.routes[0].to, spec.routes[0].via[at]);
        let mut kernel = Observed {
            links: ["eth0".to_owned()].into(),
            down: ["eth0".to_owned()].into(),
            addresses: ["10.0.0.2".parse().unwrap()].into(),
            topology_hops: [hop(0)].into(),
            ..Observed::default()
        };
        assert_eq!(
            found(&kernel),
            [
                "eth0 is down",
                "eth0 lacks the address fd00::2/64",
                "the route to 0.0.0.0/0 is missing",
                "the route to 10.9.0.0/24 via 10.0.0.4 is missing"
            ]
        );
        kernel.down.clear();
        kernel.addresses.insert("fd00::2".parse().unwrap());
        kernel.destinations.insert("0.0.0.0/0".parse().unwrap());
        kernel.topology_hops.insert(hop(1));
        kernel.destinations.insert("fd00::/64".parse().unwrap());
        assert_eq!(found(&kernel), ["the route to 10.0.0.0/24 is missing"]);
        kernel.destinations.insert("10.0.0.0/24".parse().unwrap());
        assert_eq!(found(&kernel), [""; 0]);
    }
}
