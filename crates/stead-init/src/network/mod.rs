//! Configures the node's network from its spec.
//!
//! [`plan`] computes the steps, [`netlink`] applies them, [`dhcp`] maintains leases, and [`files`] generates the files
//! in /etc. Instance networks are left to the engine.

pub mod announcement;
pub mod apply;
pub mod dhcp;
mod drift;
pub mod routes;

pub use crate::name_files as files;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use stead_core::names::MacAddress;
use stead_netlink::Link;
use stead_spec::node::{Bond, Interface, NetworkSpec, Route, SharedRoute, Vlan};

const HOUR_MS: &str = "3600000";

/// One step of a network plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Brings a link up.
    Up(String),
    /// Renames a link, taking it down first.
    Rename { index: u32, name: String },
    /// Creates a bridge.
    Bridge {
        name: String,
        /// A fixed MAC address. Without it, the bridge's address would change as ports are added or removed.
        mac: Option<MacAddress>,
    },
    /// Creates a bond. Its links are attached with [`Step::Port`] while they are down.
    Bond { name: String, bond: Bond },
    /// Creates a VLAN interface.
    Vlan { name: String, vlan: Vlan },
    /// Attaches a link to a bridge or bond.
    Port {
        name: String,
        /// The bridge or bond.
        bridge: String,
    },
    /// Sets a link's MTU.
    Mtu {
        name: String,
        /// In bytes.
        mtu: u16,
    },
    /// Sets a network sysctl.
    Sysctl {
        /// Path relative to /proc/sys.
        key: String,
        value: String,
    },
    /// Adds an address to a link.
    Address { name: String, address: IpNet },
    /// Adds a route through a link.
    Route { name: String, route: Route },
    /// Adds a route with one or more next hops, on any interface.
    SharedRoute(SharedRoute),
}

/// Sysctls for a node that forwards packets.
const FORWARDING: [(&str, &str); 3] = [
    ("net/ipv4/ip_forward", "1"),
    ("net/ipv6/conf/all/forwarding", "1"),
    // Allow asymmetric routing. The kernel uses the larger of this value and the per-interface value.
    ("net/ipv4/conf/all/rp_filter", "0"),
];
/// Sysctls for ECMP. Hashing on addresses, protocol and ports spreads connections over the paths, even between the same
/// two nodes. Hash policy 1 uses the same fields, but is avoided because namespaces that share a kernel would all reuse
/// the hash computed by the sender.
const MULTIPATH: [(&str, &str); 4] = [
    ("net/ipv4/fib_multipath_hash_policy", "3"),
    ("net/ipv4/fib_multipath_hash_fields", "55"),
    ("net/ipv6/fib_multipath_hash_policy", "3"),
    ("net/ipv6/fib_multipath_hash_fields", "55"),
];
/// The ECMP hash seed for both address families (Linux 6.11 and later).
const SEED: &str = "net/ipv4/fib_multipath_hash_seed";

/// The steps that configure a node's network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NetworkPlan {
    pub steps: Vec<Step>,
    /// Interfaces in the spec that were not found.
    pub missing: Vec<String>,
}

/// Plans the network. Links are matched by MAC address, or by name if the spec gives no address. Links that swap names
/// are given a temporary name first.
pub fn plan(spec: &NetworkSpec, links: &[Link]) -> NetworkPlan {
    let mut plan = NetworkPlan::default();
    let mut current: Vec<Link> = links.to_vec();
    plan.steps.push(Step::Up("lo".into()));
    for interface in spec.interfaces.iter().filter(|i| !i.is_virtual()) {
        plan_name(interface, &mut current, &mut plan);
    }
    plan.steps.extend(routing_sysctls(spec));
    let missing = plan.missing.clone();
    let exists = |name: &str| !missing.iter().any(|m| m == name);
    for interface in &spec.interfaces {
        let Some(ports) = &interface.bridge_ports else { continue };
        let first = ports.iter().find_map(|p| current.iter().find(|l| &l.name == p));
        let mac = interface.mac.or_else(|| first.and_then(|l| l.mac));
        if !current.iter().any(|l| l.name == interface.name) {
            plan.steps.push(Step::Bridge { name: interface.name.clone(), mac });
        }
    }
    // Create bonds first, because VLAN interfaces may sit on them.
    let is_new = |i: &&Interface| !current.iter().any(|l| l.name == i.name);
    for interface in spec.interfaces.iter().filter(is_new) {
        let Some(bond) = &interface.bond else { continue };
        plan.steps.push(Step::Bond { name: interface.name.clone(), bond: bond.clone() });
        for link in bond.links.iter().filter(|link| exists(link)) {
            plan.steps.push(Step::Port { name: link.clone(), bridge: interface.name.clone() });
        }
    }
    for interface in spec.interfaces.iter().filter(is_new) {
        let Some(vlan) = interface.vlan.as_ref().filter(|vlan| exists(&vlan.link)) else { continue };
        plan.steps.push(Step::Vlan { name: interface.name.clone(), vlan: vlan.clone() });
    }
    for interface in spec.interfaces.iter().filter(|i| exists(&i.name)) {
        if let Some(mtu) = interface.mtu {
            plan.steps.push(Step::Mtu { name: interface.name.clone(), mtu });
        }
    }
    for interface in &spec.interfaces {
        for port in interface.bridge_ports.iter().flatten().filter(|p| exists(p)) {
            plan.steps.push(Step::Port { name: port.clone(), bridge: interface.name.clone() });
        }
    }
    for interface in spec.interfaces.iter().filter(|i| exists(&i.name)) {
        plan_addresses(interface, spec.forwards, &mut plan);
    }
    // Add routes last, because their gateways may be on any interface.
    for interface in spec.interfaces.iter().filter(|i| exists(&i.name)) {
        for route in &interface.routes {
            plan.steps.push(Step::Route { name: interface.name.clone(), route: route.clone() });
        }
    }
    plan.steps.extend(spec.routes.iter().cloned().map(Step::SharedRoute));
    plan
}

/// Returns the steps that enable forwarding and ECMP, if the node needs them.
fn routing_sysctls(spec: &NetworkSpec) -> Vec<Step> {
    let multipath = spec.forwards || spec.routes.iter().any(|route| route.via.len() > 1);
    let fixed = FORWARDING.iter().filter(|_| spec.forwards).chain(MULTIPATH.iter().filter(|_| multipath));
    let fixed = fixed.map(|(key, value)| (*key, (*value).to_owned()));
    let all = fixed.chain(multipath.then(|| (SEED, seed(spec).to_string())));
    all.map(|(key, value)| Step::Sysctl { key: key.to_owned(), value }).collect()
}

/// Derives a per-node ECMP hash seed. With a shared seed, all nodes would choose the same next hop for a connection,
/// and some paths would stay unused.
fn seed(spec: &NetworkSpec) -> u32 {
    let first = spec.interfaces.iter().find_map(|interface| interface.addresses.first());
    let number = match first.map(IpNet::addr) {
        Some(IpAddr::V4(address)) => address.to_bits(),
        Some(IpAddr::V6(address)) => address.to_bits() as u32,
        None => 0,
    };
    // A seed of 0 selects the kernel's default.
    number.max(1)
}

fn plan_name(interface: &Interface, current: &mut [Link], plan: &mut NetworkPlan) {
    let found = match interface.mac {
        Some(mac) => current.iter().position(|l| l.mac == Some(mac)),
        None => current.iter().position(|l| l.name == interface.name),
    };
    let Some(found) = found else {
        plan.missing.push(interface.name.clone());
        return;
    };
    if current[found].name == interface.name {
        return;
    }
    if let Some(other) = current.iter_mut().find(|l| l.name == interface.name) {
        other.name = format!("stead{}", other.index);
        plan.steps.push(Step::Rename { index: other.index, name: other.name.clone() });
    }
    current[found].name.clone_from(&interface.name);
    plan.steps.push(Step::Rename { index: current[found].index, name: interface.name.clone() });
}

fn plan_addresses(interface: &Interface, forwards: bool, plan: &mut NetworkPlan) {
    let name = &interface.name;
    let mut sysctl = |file: &str, value: &str| {
        plan.steps
            .push(Step::Sysctl { key: format!("net/ipv6/conf/{name}/{file}"), value: value.to_owned() });
    };
    if interface.addresses.iter().any(|a| a.addr().is_ipv6()) {
        // IPv6 may be disabled by a default inherited from the host.
        sysctl("disable_ipv6", "0");
    }
    // With the value 2, the kernel accepts router advertisements even when forwarding is on. Engines turn forwarding
    // on.
    sysctl("accept_ra", if interface.accept_ra { "2" } else { "0" });
    if !interface.accept_ra {
        sysctl("autoconf", "0");
        // Reduce multicast, which reaches every node of the cluster. Addresses are unique, so duplicate detection is
        // unnecessary, and no router listens to MLD reports.
        sysctl("accept_dad", "0");
        sysctl("mldv2_unsolicited_report_interval", HOUR_MS);
    }
    if interface.dhcp || forwards {
        // A DHCP reply arrives before any route exists, and forwarded traffic may be routed asymmetrically.
        plan.steps.push(Step::Sysctl { key: format!("net/ipv4/conf/{name}/rp_filter"), value: "0".into() });
    }
    plan.steps.push(Step::Up(name.clone()));
    for address in &interface.addresses {
        plan.steps.push(Step::Address { name: name.clone(), address: *address });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn link(index: u32, name: &str) -> Link {
        Link {
            index,
            name: name.into(),
            mac: Some(MacAddress([2, 0, 0, 0, 0, index as u8])),
            ..Link::default()
        }
    }

    fn spec(json: &str) -> NetworkSpec {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn bridge_over_the_nodes_interface() {
        let plan = plan(
            &spec(
                r#"{"interfaces":[{"name":"eth0","mac":"02:00:00:00:00:02","mtu":1400},
                {"name":"br0","bridge_ports":["eth0"],"mtu":1400,"addresses":["10.0.0.2/24","fd00::2/64"],
                 "routes":[{"to":"0.0.0.0/0","via":"10.0.0.1"}]}]}"#,
            ),
            &[link(1, "lo"), link(2, "enp1s0")],
        );
        insta::assert_snapshot!(plan.steps.iter().map(|s| serde_json::to_string(s).unwrap()).collect::<Vec<_>>().join("\n"), @r#"
        {"up":"lo"}
        {"rename":{"index":2,"name":"eth0"}}
        {"bridge":{"name":"br0","mac":"02:00:00:00:00:02"}}
        {"mtu":{"name":"eth0","mtu":1400}}
        {"mtu":{"name":"br0","mtu":1400}}
        {"port":{"name":"eth0","bridge":"br0"}}
        {"sysctl":{"key":"net/ipv6/conf/eth0/accept_ra","value":"0"}}
        {"sysctl":{"key":"net/ipv6/conf/eth0/autoconf","value":"0"}}
        {"sysctl":{"key":"net/ipv6/conf/eth0/accept_dad","value":"0"}}
        {"sysctl":{"key":"net/ipv6/conf/eth0/mldv2_unsolicited_report_interval","value":"3600000"}}
        {"up":"eth0"}
        {"sysctl":{"key":"net/ipv6/conf/br0/disable_ipv6","value":"0"}}
        {"sysctl":{"key":"net/ipv6/conf/br0/accept_ra","value":"0"}}
        {"sysctl":{"key":"net/ipv6/conf/br0/autoconf","value":"0"}}
        {"sysctl":{"key":"net/ipv6/conf/br0/accept_dad","value":"0"}}
        {"sysctl":{"key":"net/ipv6/conf/br0/mldv2_unsolicited_report_interval","value":"3600000"}}
        {"up":"br0"}
        {"address":{"name":"br0","address":"10.0.0.2/24"}}
        {"address":{"name":"br0","address":"fd00::2/64"}}
        {"route":{"name":"br0","route":{"to":"0.0.0.0/0","via":"10.0.0.1"}}}
        "#);
        assert!(plan.missing.is_empty());
    }

    #[test]
    fn router_with_a_bond_and_a_vlan() {
        let plan = plan(
            &spec(
                r#"{"forwards":true,"routes":[{"to":"10.9.0.0/24","via":["10.0.1.3","10.0.2.4"]}],"interfaces":[
                {"name":"eth0"},{"name":"eth1"},
                {"name":"bond0","bond":{"links":["eth0","eth1"],"asks":["10.0.1.3"]}},
                {"name":"bond0.10","vlan":{"link":"bond0","id":10},"addresses":["10.0.1.2/24"]},
                {"name":"eth7.10","vlan":{"link":"eth7","id":10}},{"name":"eth7"}]}"#,
            ),
            &[link(1, "lo"), link(2, "eth0"), link(3, "eth1")],
        );
        let at = |wanted: &dyn Fn(&Step) -> bool| plan.steps.iter().position(wanted);
        let up = |name: &str| at(&|step| matches!(step, Step::Up(up) if up == name));
        let port =
            at(&|step| matches!(step, Step::Port { name, bridge } if name == "eth1" && bridge == "bond0"));
        let bond = at(&|step| matches!(step, Step::Bond { .. }));
        let vlan = at(&|step| matches!(step, Step::Vlan { name, .. } if name == "bond0.10"));
        assert!(bond.is_some() && bond < port && port < vlan && vlan < up("eth1"), "{:?}", plan.steps);
        assert!(up("bond0") < up("bond0.10"), "a VLAN interface comes up after its parent");
        assert!(matches!(plan.steps.last(), Some(Step::SharedRoute(route)) if route.via.len() == 2));
        let is_orphan_vlan = |step: &Step| matches!(step, Step::Vlan { name, .. } if name == "eth7.10");
        assert!(plan.missing == ["eth7"] && !plan.steps.iter().any(is_orphan_vlan));
        let set = |key: &str| at(&|step| matches!(step, Step::Sysctl { key: own, .. } if own == key));
        assert!(set("net/ipv4/ip_forward").is_some() && set("net/ipv4/conf/bond0/rp_filter").is_some());
        let seed =
            |step: &Step| matches!(step, Step::Sysctl { key, value } if key == SEED && value == "167772418");
        assert!(at(&seed).is_some(), "the seed is 10.0.1.2 as an integer");
    }

    #[test]
    fn a_missing_interface_is_reported_and_left_out() {
        let plan = plan(
            &spec(
                r#"{"interfaces":[{"name":"eth7","addresses":["10.0.0.2/24"]},{"name":"br0","bridge_ports":["eth7"]}]}"#,
            ),
            &[link(1, "lo")],
        );
        assert_eq!(plan.missing, ["eth7"]);
        assert!(!plan.steps.iter().any(|s| matches!(s, Step::Port { .. } | Step::Address { .. })));
        assert!(plan.steps.iter().any(|s| matches!(s, Step::Bridge { .. })));
    }

    proptest! {
        /// For any current and desired names, no name is used twice and every link ends up with its desired name.
        #[test]
        fn names_never_collide(order in Just(vec![0usize, 1, 2, 3]).prop_shuffle(), named in 0usize..5) {
            let links: Vec<Link> = (0..4).map(|n| link(n as u32 + 2, &format!("eth{}", order[n]))).collect();
            let mut spec = NetworkSpec::default();
            for (n, link) in links.iter().take(named).enumerate() {
                let json = format!(r#"{{"name":"eth{n}","mac":"{}"}}"#, link.mac.unwrap());
                spec.interfaces.push(serde_json::from_str(&json).unwrap());
            }
            let plan = plan(&spec, &links);
            let mut current = links.clone();
            for step in &plan.steps {
                if let Step::Rename { index, name } = step {
                    prop_assert!(!current.iter().any(|l| &l.name == name), "{} is taken", name);
                    current.iter_mut().find(|l| l.index == *index).unwrap().name.clone_from(name);
                }
            }
            for (n, link) in links.iter().take(named).enumerate() {
                let end = current.iter().find(|l| l.index == link.index).unwrap();
                prop_assert_eq!(&end.name, &format!("eth{n}"));
            }
        }
    }
}
