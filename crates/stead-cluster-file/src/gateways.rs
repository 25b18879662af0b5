//! The `gateway` and `nameservers` keys of a network: their syntax, defaults and validation.

use super::{ClusterSpec, Network};
use ipnet::IpNet;
use serde::{Deserializer, de::Error};
use serde_untagged::UntaggedEnumVisitor;
use std::net::IpAddr;
use stead_core::KeyError;

/// The number of DNS servers that the C library uses.
const MAX_NAMESERVERS: usize = 3;

/// Deserializes an IP address or a list of them.
pub(super) fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<IpAddr>>, D::Error> {
    UntaggedEnumVisitor::new()
        .expecting("an IP address or a list of IP addresses")
        .string(|one| one.parse().map(|one| vec![one]).map_err(Error::custom))
        .seq(|list| list.deserialize())
        .deserialize(deserializer)
        .map(Some)
}

impl Network {
    /// Returns the DNS servers that nodes use on this network.
    pub fn dns_servers(&self) -> Vec<IpAddr> {
        self.nameservers.clone().unwrap_or_else(|| self.host_ips())
    }

    /// Returns the default gateways that nodes use on this network.
    pub fn gateways(&self) -> Vec<IpAddr> {
        self.gateway.clone().unwrap_or_else(|| if self.nat { self.host_ips() } else { Vec::new() })
    }

    fn host_ips(&self) -> Vec<IpAddr> {
        self.host_addresses().iter().map(IpNet::addr).collect()
    }
}

impl ClusterSpec {
    /// Makes the host's address on the first network the default gateway, unless the file says how nodes reach other
    /// networks. This is the default on bare metal, where that address usually belongs to the router.
    pub fn default_to_host_gateway(&mut self) {
        if self.networks.iter().all(|network| network.gateway.is_none() && !network.nat)
            && let Some(first) = self.networks.first_mut()
        {
            first.gateway = Some(first.host_ips());
        }
    }
}

pub(super) fn check(spec: &ClusterSpec) -> Result<(), KeyError> {
    let networks = &spec.networks;
    let nodes = std::cell::LazyCell::new(|| spec.resolve());
    for (i, network) in networks.iter().enumerate() {
        let fail = |key: &str, reason: String| Err(KeyError::new(format!("networks[{i}].{key}"), reason));
        let nameservers = network.nameservers.as_deref().unwrap_or_default();
        if nameservers.len() > MAX_NAMESERVERS {
            return fail("nameservers", format!("nodes use at most {MAX_NAMESERVERS} DNS servers"));
        }
        if let Some(bad) = nameservers.iter().find(|a| a.is_unspecified() || a.is_multicast()) {
            return fail("nameservers", format!("{bad} is not a unicast address"));
        }
        let gateways = network.gateway.as_deref().unwrap_or_default();
        for (at, gateway) in gateways.iter().enumerate() {
            let is_host_in = |prefix: IpNet| {
                prefix.contains(gateway) && ![prefix.network(), prefix.broadcast()].contains(gateway)
            };
            if !network.addresses(0).into_iter().any(is_host_in) {
                return fail(
                    "gateway",
                    format!("{gateway} is not a host address on network {}", network.name),
                );
            }
            let is_same_family = |other: &IpAddr| other.is_ipv4() == gateway.is_ipv4();
            if gateways[..at].iter().any(is_same_family) {
                return fail("gateway", format!("{gateway} is a second gateway for its address family"));
            }
            let shares_node = |other: &&Network| {
                nodes.iter().any(|node| [network, other].iter().all(|of| node.nic_on(&of.name).is_some()))
            };
            let others = networks.iter().filter(|other| other.name != network.name);
            if let Some(other) =
                others.filter(|other| other.gateways().iter().any(is_same_family)).find(shares_node)
            {
                return fail("gateway", format!("network {} already provides a default route", other.name));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(keys: &str) -> Result<ClusterSpec, stead_core::SpecError> {
        let networks = format!("networks:\n- {{name: lan, ipv4: 10.0.0.0/24, {keys}}}\n");
        ClusterSpec::from_yaml("c.yaml", &format!("name: c\nimage: x\nnodes: 1\n{networks}"))
    }

    #[test]
    fn keys_replace_the_hosts_address() {
        for (keys, gateways, servers) in [
            ("mtu: 1500", "[10.0.0.1]", "[10.0.0.1]"),
            (
                "gateway: 10.0.0.254, nameservers: [10.9.0.1, 10.9.0.2]",
                "[10.0.0.254]",
                "[10.9.0.1, 10.9.0.2]",
            ),
            ("gateway: [], nameservers: []", "[]", "[]"),
        ] {
            let mut spec = parse(keys).unwrap();
            spec.default_to_host_gateway();
            let stored: ClusterSpec = serde_json::from_str(&serde_json::to_string(&spec).unwrap()).unwrap();
            let lan = &stored.networks[0];
            assert_eq!(
                format!("{:?} {:?}", lan.gateways(), lan.dns_servers()),
                format!("{gateways} {servers}")
            );
        }
    }

    #[test]
    fn racks_without_a_common_node_have_their_own_gateways() {
        let racks = |second: &str| {
            let rack = |n, nodes| {
                format!("- {{name: rack{n}, ipv4: 10.{n}.0.0/24, gateway: 10.{n}.0.254, nodes: [{nodes}]}}\n")
            };
            let lan = "networks:\n- {name: lan, ipv4: 10.0.0.0/24, gateway: []}\n";
            let yaml = format!("name: c\nimage: x\nnodes: 2\n{lan}{}{}", rack(1, "node1"), rack(2, second));
            ClusterSpec::from_yaml("c.yaml", &yaml).map(drop).map_err(|error| error.to_string())
        };
        assert_eq!(racks("node2"), Ok(()));
        assert!(racks("node1, node2").unwrap_err().contains("already provides"));
    }

    #[test]
    fn unusable_addresses_are_refused_at_their_line() {
        for (keys, reason) in [
            ("gateway: 10.0.1.1", "not a host address"),
            ("gateway: 10.0.0.255", "not a host address"),
            ("gateway: router", "invalid IP address"),
            ("gateway: [10.0.0.8, 10.0.0.9]", "second gateway"),
            ("gateway: 10.0.0.9}\n- {name: out, ipv4: 10.1.0.0/24, nat: true", "out already provides"),
            ("nameservers: [1.0.0.1, 1.0.0.2, 1.0.0.3, 1.0.0.4]", "at most 3"),
            ("nameservers: 0.0.0.0", "not a unicast"),
        ] {
            let error = parse(keys).unwrap_err();
            assert!(error.line == Some(5) && error.to_string().contains(reason), "{keys}: {error}");
        }
    }
}
