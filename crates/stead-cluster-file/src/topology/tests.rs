use super::Topology;
use crate::ClusterSpec;
use proptest::prelude::*;
use std::net::IpAddr;

fn read(yaml: &str) -> Result<ClusterSpec, String> {
    ClusterSpec::from_yaml("c.yaml", &format!("name: lab\nimage: x\n{yaml}")).map_err(|e| e.to_string())
}

fn topology(yaml: &str) -> Topology {
    let spec = read(yaml).unwrap_or_else(|e| panic!("{yaml}\n{e}"));
    Topology::from_spec(&spec).unwrap()
}

/// Returns a node's IPv4 next hops to a network.
fn hops(topology: &Topology, node: &str, to: &str) -> Vec<String> {
    let network = topology.networks.iter().find(|network| network.name == to).unwrap();
    let place = topology.node(node).unwrap();
    let route = place.routes.iter().find(|route| route.to == network.prefixes[0]);
    route.map(|route| route.via.iter().map(ToString::to_string).collect()).unwrap_or_default()
}

const RULE: &str = "addresses: ['10.1.{net}.{index}/24', 'fd01:0:0:{net}::{index}/64']";

/// A topology with two equal-cost paths between two routers.
fn diamond() -> Topology {
    topology(&format!(
        "nodes: {{node: 1, router: 4, tester: 1}}
{RULE}
networks:
- {{name: lan}}
- {{name: inside, nodes: [node, router1]}}
- {{name: outside, nodes: [tester, router2]}}
links:
- [router1, router3]
- [router3, router2]
- {{between: [router1, router4], name: odd}}
- {{between: [router4, router2], name: even}}
"
    ))
}

#[test]
fn equal_cost_paths_share_traffic() {
    let lab = diamond();
    assert_eq!(lab.networks[3].name, "link1", "the name router1-router3 should be too long for a link");
    // Routers are numbered from 201, and the links are networks 3 to 6.
    assert_eq!(hops(&lab, "node1", "outside"), ["10.1.1.201"]);
    assert_eq!(hops(&lab, "router1", "outside"), ["10.1.3.203", "10.1.5.204"]);
    assert_eq!(hops(&lab, "router2", "inside"), ["10.1.4.203", "10.1.6.204"]);
    assert_eq!(hops(&lab, "router3", "outside"), ["10.1.4.202"]);
    assert_eq!(hops(&lab, "tester1", "inside"), ["10.1.2.202"]);
    // There are no routes to attached networks or to the management network.
    assert!(hops(&lab, "router1", "inside").is_empty() && hops(&lab, "node1", "lan").is_empty());
    let node = lab.node("node1").unwrap();
    assert_eq!(node.routes.len(), 2 * 5, "expected routes to all other networks, in both families");
    let text = lab.to_string();
    assert!(text.contains("  router1: eth0 lan, eth1 inside, eth2 link1, eth3 odd, forwards\n"), "{text}");
    assert!(text.contains("outside via router3, router4"), "{text}");
}

#[test]
fn static_routes_override_computed_routes() {
    let lab = topology(&format!(
        "nodes: {{node: 2, router: 2, tester: 1}}
{RULE}
networks:
- {{name: lan}}
- {{name: inside, nodes: [node, router]}}
- {{name: outside, nodes: [tester, router]}}
roles:
  node: {{routes: [{{to: default, via: router}}]}}
  tester: {{routes: [{{to: inside, via: router2}}]}}
"
    ));
    assert_eq!(hops(&lab, "node1", "outside"), ["10.1.1.201", "10.1.1.202"]);
    assert_eq!(hops(&lab, "tester1", "inside"), ["10.1.2.202"]);
    let default: Vec<IpAddr> = ["10.1.1.201", "10.1.1.202"].map(|address| address.parse().unwrap()).to_vec();
    let node = lab.node("node2").unwrap();
    assert!(node.routes.iter().any(|route| route.to.prefix_len() == 0 && route.via == default));
}

#[test]
fn validation_errors_report_the_line() {
    let two = "nodes: [{name: a}, {name: b}]\n";
    let nets = "networks:\n- {name: lan, ipv4: 10.0.0.0/24}\n- {name: x, ipv4: 10.0.1.0/24, nodes: [a]}\n";
    for (yaml, line, expected) in [
        (format!("{two}links: [[a, c]]\n"), 4, "links[0]: c is not a node"),
        (format!("{two}links:\n- [a]\n"), 5, "a link must connect exactly two nodes, not 1"),
        (
            format!("{two}links:\n- {{between: [a, b], ipv4: 10.1.0.0/24, unnumbered: true}}\n"),
            5,
            "cannot be combined",
        ),
        (
            format!("{two}{RULE}\nlinks:\n- [a, b]\n- [b, a]\n- {{between: [a, b], name: a-b}}\n"),
            8,
            "named a-b already exists",
        ),
        (format!("{two}addresses: ['10.0.0.0/24']\n"), 4, "must contain {net}"),
        (format!("{two}addresses: ['10.0.{{net}}.{{index}}']\n"), 4, "has no prefix length"),
        (
            format!("{nets}nodes:\n- name: a\n- name: b\n  routes:\n  - {{to: x, via: 10.0.7.1}}\n"),
            10,
            "b cannot reach 10.0.7.1",
        ),
        (
            format!("{nets}nodes:\n- name: a\n- name: b\n  routes:\n  - {{to: y, via: a}}\n"),
            10,
            "\"y\" is not a network",
        ),
        (
            format!("{nets}nodes:\n- name: a\n- name: b\n  routes:\n  - {{to: x, via: c}}\n"),
            10,
            "c is neither a node nor a role",
        ),
        (
            format!("{nets}nodes:\n- name: a\n- name: b\n  routes:\n  - {{to: x, via: 'a:x'}}\n"),
            10,
            "b cannot reach a",
        ),
        (format!("{two}{nets}faults:\n- {{link: x, loss: 1%}}\n"), 8, "network x has 1 nodes"),
        (
            format!("{two}{nets}faults:\n- {{link: 'a:eth2', loss: 1%}}\n"),
            8,
            "a has no interface eth2; its interfaces are eth0 (lan), eth1 (x)",
        ),
        (format!("{two}{nets}faults:\n- {{link: 'a:x'}}\n"), 8, "has no fault"),
        (format!("{two}{nets}faults:\n- {{link: 'a:x', loss: 101%}}\n"), 8, "101% is not between"),
        (
            format!("{two}{nets}faults:\n- {{link: 'a:x', down: true, for: 5s, every: 5s}}\n"),
            8,
            "must be longer than the duration",
        ),
        (format!("{two}{nets}- {{name: v, vlan: 10, ipv4: 10.0.2.0/24}}\n"), 7, "requires `over`"),
        (
            format!("{two}{nets}- {{name: v, over: w, vlan: 10, ipv4: 10.0.2.0/24}}\n"),
            7,
            "w must be a network that is defined before v",
        ),
        (
            "nodes: {node: 300, router: 1}\nnetworks: [{name: lan, ipv4: 10.0.0.0/20}]\n".to_owned(),
            3,
            "is already used by node200",
        ),
        ("nodes: [{name: a, role: ruoter}]\n".to_owned(), 3, "unknown role ruoter"),
    ] {
        let message = read(&yaml).err().unwrap_or_else(|| panic!("accepted:\n{yaml}"));
        assert!(
            message.starts_with(&format!("c.yaml:{line}")) && message.contains(expected),
            "{yaml}\n{message}"
        );
    }
}

#[test]
fn wires_are_found_by_interface_network_or_link() {
    let lab = diamond();
    let wire = lab.wire("router1:odd").unwrap();
    assert_eq!((wire.node.as_str(), wire.nic.name.as_str(), wire.index), ("router1", "eth3", 3));
    assert_eq!(lab.wire("router1:eth3"), Ok(wire.clone()));
    // A link's name selects one end of the link: the end at the node that comes first in the file.
    assert_eq!(lab.wire("odd"), Ok(wire));
    assert!(lab.wire("lan").unwrap_err().to_string().contains("specify one node's link"));
    assert!(lab.wire("nowhere").is_err() && lab.wire("node9:eth0").is_err());
}

#[test]
fn vlans_and_bonds_use_physical_interfaces() {
    let lab = topology(&format!(
        "nodes: 2
{RULE}
networks:
- {{name: lan}}
- {{name: left}}
- {{name: right}}
- {{name: both, over: [left, right]}}
- {{name: blue, over: both, vlan: 10}}
- {{name: green, over: lan, vlan: 20, nodes: [node2]}}
"
    ));
    let nics = |node: &str| -> Vec<(String, usize)> {
        let place = lab.node(node).unwrap();
        place.nics.iter().map(|nic| (nic.name.clone(), nic.addresses.len())).collect()
    };
    let want = [("eth0", 2), ("eth1", 0), ("eth2", 0), ("bond0", 2), ("bond0.10", 2), ("eth0.20", 2)];
    let want = want.map(|(name, addresses)| (name.to_owned(), addresses));
    assert_eq!(nics("node1"), want[..5]);
    assert_eq!(nics("node2"), want);
    assert!(lab.wire("node1:blue").unwrap_err().to_string().contains("use node1:bond0"));
    assert!(lab.wire("node1:both").unwrap_err().to_string().contains("is a bond of eth1 and eth2"));
    assert_eq!(lab.wire("node2:right").unwrap().index, 2);
}

#[test]
fn xcluster_naming_and_numbering() {
    let spec = read("naming: xcluster\nnodes: {node: 2, router: 1, tester: 1}\n").unwrap();
    let nodes = spec.resolve();
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["vm-001", "vm-002", "vm-201", "vm-221"]);
    assert_eq!(nodes[2].nics[1].mac.to_string(), "00:00:00:01:01:c9");
    assert_eq!(nodes[2].nics[2].addresses[0].to_string(), "192.168.2.201/24");
    assert_eq!(nodes[0].nics[1].addresses[1], "fd00::192.168.1.1/120".parse().unwrap());
    assert_eq!(spec.networks[0].host_addresses()[0].to_string(), "192.168.0.250/24");
    let lab = Topology::from_spec(&spec).unwrap();
    assert_eq!(hops(&lab, "vm-001", "net2"), ["192.168.1.201"]);
    // A parsed spec is unchanged after it is serialised and deserialised, as happens when a cluster is stored.
    let again: ClusterSpec = serde_json::from_str(&serde_json::to_string(&spec).unwrap()).unwrap();
    assert_eq!((&again, again.check()), (&spec, Ok(())));
}

proptest! {
    /// Following the routes reaches the destination without loops, whichever next hop is chosen.
    #[test]
    fn every_route_reaches_its_destination(
        places in proptest::collection::vec(proptest::collection::btree_set(1usize..7, 0..4), 1..9),
        routers in 1usize..9,
        choices in proptest::collection::vec(0usize..4, 12),
    ) {
        let nodes: Vec<String> = (0..places.len())
            .map(|at| format!("- {{name: n{at}, role: {}}}", if at < routers { "router" } else { "node" }))
            .collect();
        let mut yaml = format!("{RULE}\nnodes:\n{}\nnetworks:\n- {{name: lan}}\n", nodes.join("\n"));
        for net in 1..7 {
            let on: Vec<String> =
                places.iter().enumerate().filter(|(_, on)| on.contains(&net)).map(|(at, _)| format!("n{at}")).collect();
            yaml += &format!("- {{name: net{net}, nodes: [{}]}}\n", on.join(", "));
        }
        let lab = topology(&yaml);
        for start in &lab.nodes {
            for route in &start.routes {
                let (mut at, mut steps) = (start, 0);
                while !at.nics.iter().any(|nic| nic.addresses.iter().any(|a| a.trunc() == route.to)) {
                    let next = at.routes.iter().find(|own| own.to == route.to);
                    prop_assert!(next.is_some(), "{} has no route to {}\n{lab}", at.name, route.to);
                    let via = &next.unwrap().via;
                    let hop = via[choices[steps % choices.len()] % via.len()];
                    let is_hop = |nic: &crate::ResolvedNic| nic.addresses.iter().any(|a| a.addr() == hop);
                    at = lab.nodes.iter().find(|place| place.nics.iter().any(is_hop)).unwrap();
                    prop_assert!(at.forwards);
                    steps += 1;
                    prop_assert!(steps <= lab.nodes.len(), "routing loop to {}\n{lab}", route.to);
                }
            }
        }
    }
}

#[test]
fn links_need_no_addresses_and_long_names_are_aliases() {
    let lab = |more: &str| {
        let yaml = format!("name: c\nimage: x\nnodes: {{router: 2}}\n{more}\n");
        Topology::from_spec(&ClusterSpec::from_yaml("c.yaml", &yaml).unwrap()).unwrap()
    };
    let template =
        "addresses: ['10.1.{net}.{index}/24']\nlinks: [{between: [router1, router2], unnumbered: true}]";
    for topology in [lab("links: [[router1, router2]]"), lab(template)] {
        for name in ["link1", "router1-router2", "router2-router1"] {
            let nic = topology.wire(name).unwrap().nic;
            assert_eq!((nic.network.as_str(), nic.addresses.len()), ("link1", 0));
        }
    }
    let parallel = lab("links: [[router1, router2], [router1, router2]]");
    assert!(parallel.wire("router1-router2").unwrap_err().to_string().contains("ambiguous"));
}
