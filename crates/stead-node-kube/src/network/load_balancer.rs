//! A layer 2 load balancer for Services.
//!
//! Each Service of type LoadBalancer gets an address from a pool. One node holds each address, and another takes over
//! if it fails. Every node computes the same [`plan`] from the same watched lists, so no coordination is needed.

use super::addresses;
use crate::api::objects::{EndpointSlice, Node, ObjectMeta, Service};
use ipnet::IpNet;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};
use stead_core::NodeName;

/// Node annotation that reports whether the node can forward Service traffic. The Ready condition is not sufficient,
/// because a Node becomes Ready before it can forward. Nodes that Stead does not manage never get this annotation.
pub const SERVES: &str = "stead/serves";
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// The label that names an EndpointSlice's Service.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// The load balancer work for one node.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct LoadBalancerPlan {
    /// The addresses that this node holds.
    pub own: BTreeSet<IpAddr>,
    /// Status patches that assign addresses to Services, each with its API path. Empty unless this node is the leader.
    pub assignments: Vec<(String, Value)>,
    /// An Event for each assignment that ignores the Service's `loadBalancerIP`, with the API path of its collection.
    pub events: Vec<(String, Value)>,
}

/// The address ranges that Services may use.
#[derive(Debug, Clone, Default)]
pub struct Ranges {
    /// The pool for Services of type LoadBalancer.
    pub pool: Vec<IpNet>,
    /// The prefixes of this node's networks. External IPs outside them must be routed by other means.
    pub network: Vec<IpNet>,
    /// Addresses of other machines on these networks, which Services must not take.
    pub machines: BTreeSet<IpAddr>,
}

/// Computes this node's plan. The EndpointSlices in `slices` are only needed if a Service [is local](is_local).
pub fn plan(
    services: &[Service],
    nodes: &[Node],
    slices: &[EndpointSlice],
    own: &NodeName,
    ranges: &Ranges,
) -> LoadBalancerPlan {
    let Ranges { pool, network, machines } = ranges;
    // Exclude the addresses of nodes and other machines. Otherwise any user who can create a Service could hijack the
    // address of a node or the host.
    let machines: BTreeSet<IpAddr> =
        nodes.iter().flat_map(addresses::taken).chain(machines.iter().copied()).collect();
    let serves = |n: &&Node| n.is_ready() && n.metadata.annotations.get(SERVES).is_some_and(|v| v == "true");
    let ready: Vec<&Node> = nodes.iter().filter(serves).collect();
    let assigns = is_leader(nodes, own);
    let is_free = |address: &IpAddr| is_in(pool, address) && !machines.contains(address);
    let mut taken: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for (i, service) in services.iter().enumerate().filter(|(_, s)| is_managed(s)) {
        taken.extend(ingress(service).into_iter().filter(is_free).map(|a| (a, i)));
    }
    let mut plan = LoadBalancerPlan::default();
    // Each address with its preferred nodes. An empty set means any node.
    let mut held: BTreeMap<IpAddr, BTreeSet<&str>> = BTreeMap::new();
    for (i, service) in services.iter().enumerate() {
        let preferred = if is_local(service) { nodes_with_pods(service, slices) } else { BTreeSet::new() };
        let external = service.spec.external_ips.iter().filter_map(|a| a.parse::<IpAddr>().ok());
        let external = external.filter(|a| is_in(network, a) && !machines.contains(a));
        held.extend(external.map(|a| (a, preferred.clone())));
        // Without a pool, the addresses belong to another load balancer, such as MetalLB.
        if pool.is_empty() || !is_managed(service) {
            continue;
        }
        let has = ingress(service);
        let mut desired: Vec<IpAddr> = has.iter().copied().filter(|a| taken.get(a) == Some(&i)).collect();
        let requested = service.spec.load_balancer_ip.parse::<IpAddr>().ok();
        let granted = requested.filter(|a| is_free(a) && !taken.contains_key(a));
        desired.retain(|current| granted.is_none_or(|new| new.is_ipv4() != current.is_ipv4()));
        for family in &service.spec.ip_families {
            let v4 = family == "IPv4";
            if desired.iter().any(|a| a.is_ipv4() == v4) {
                continue;
            }
            let ranges = pool.iter().filter(|range| range.addr().is_ipv4() == v4);
            let free = granted.into_iter().chain(ranges.flat_map(IpNet::hosts)).filter(is_free);
            if let Some(address) = free.into_iter().find(|a| a.is_ipv4() == v4 && !taken.contains_key(a)) {
                taken.insert(address, i);
                desired.push(address);
            }
        }
        held.extend(desired.iter().filter(|a| has.contains(a)).map(|a| (*a, preferred.clone())));
        if assigns && desired != has {
            let ObjectMeta { namespace, name, .. } = &service.metadata;
            let path = format!("/api/v1/namespaces/{namespace}/services/{name}/status");
            let ingress: Vec<Value> = desired.iter().map(|a| json!({ "ip": a })).collect();
            plan.assignments.push((path, json!({ "status": { "loadBalancer": { "ingress": ingress } } })));
            plan.events.extend(requested.filter(|a| !desired.contains(a)).map(|a| refusal(service, a, pool)));
        }
    }
    let if_owned = |(address, preferred): (IpAddr, BTreeSet<&str>)| {
        let mut eligible = ready.clone();
        eligible.retain(|node| addresses::is_on_link(node, &address));
        // A cordoned node is about to stop, so move its addresses away if another node can take them.
        prefer(&mut eligible, |node| !node.spec.unschedulable);
        prefer(&mut eligible, |node| preferred.contains(name(node)));
        let eligible = Vec::from_iter(eligible.into_iter().map(name));
        (owner(&eligible, &address) == Some(own.as_str())).then_some(address)
    };
    plan.own = held.into_iter().filter_map(if_owned).collect();
    plan
}

/// Keeps only the nodes that pass a test, unless none does.
fn prefer(nodes: &mut Vec<&Node>, test: impl Fn(&Node) -> bool) {
    if nodes.iter().any(|node| test(node)) {
        nodes.retain(|node| test(node));
    }
}

/// Returns the Event that says why a Service does not get the address that it requests.
fn refusal(service: &Service, address: IpAddr, pool: &[IpNet]) -> (String, Value) {
    let ObjectMeta { name, namespace, uid, .. } = &service.metadata;
    let reason = match is_in(pool, &address) {
        true => "belongs to another Service, or to an IP family that this Service lacks",
        false => "is outside kubernetes.load_balancer_cidrs",
    };
    let event = json!({
        "metadata": { "generateName": format!("{name}.") }, "type": "Warning", "reason": "AddressUnavailable",
        "involvedObject": { "apiVersion": "v1", "kind": "Service", "namespace": namespace, "name": name, "uid": uid },
        "message": format!("loadBalancerIP {address} {reason}"), "source": { "component": "stead" },
    });
    (format!("/api/v1/namespaces/{namespace}/events"), event)
}

/// Returns whether a Service preserves client addresses. Traffic for such a Service is forwarded only by nodes that run
/// one of its pods.
pub fn is_local(service: &Service) -> bool {
    service.spec.external_traffic_policy == "Local"
}

/// Returns the nodes that have a ready pod of a Service.
fn nodes_with_pods<'a>(service: &Service, slices: &'a [EndpointSlice]) -> BTreeSet<&'a str> {
    let slices = slices.iter().filter(|slice| {
        slice.metadata.labels.get(SERVICE_NAME) == Some(&service.metadata.name)
            && slice.metadata.namespace == service.metadata.namespace
    });
    let endpoints = slices.flat_map(|slice| &slice.endpoints);
    endpoints.filter(|e| e.conditions.ready != Some(false)).filter_map(|e| e.node_name.as_deref()).collect()
}

fn name(node: &Node) -> &str {
    &node.metadata.name
}

/// Returns whether this node is the leader, which performs the cluster-wide tasks. The leader is the ready control
/// plane node whose name sorts first.
pub fn is_leader(nodes: &[Node], own: &NodeName) -> bool {
    let eligible = nodes.iter().filter(|n| n.is_ready() && n.metadata.labels.contains_key(CONTROL_PLANE));
    eligible.map(name).min() == Some(own.as_str())
}

/// Returns whether a Service is a LoadBalancer without a `loadBalancerClass`.
fn is_managed(service: &Service) -> bool {
    service.spec.kind == "LoadBalancer" && service.spec.load_balancer_class.is_none()
}

fn ingress(service: &Service) -> Vec<IpAddr> {
    service.status.load_balancer.ingress.iter().filter_map(|ingress| ingress.ip.parse().ok()).collect()
}

fn is_in(ranges: &[IpNet], address: &IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(address))
}

/// Picks the node that holds an address. It uses rendezvous hashing, so that a node failure moves only that node's
/// addresses.
fn owner<'a>(ready: &[&'a str], address: &IpAddr) -> Option<&'a str> {
    ready.iter().copied().max_by_key(|node| (rank(node, address), *node))
}

/// Hashes the address and node name with FNV-1a.
fn rank(node: &str, address: &IpAddr) -> u64 {
    let text = format!("{address} {node}");
    text.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::decode;

    fn node(name: &str, ready: &str, control_plane: bool) -> Value {
        let labels = if control_plane { json!({ CONTROL_PLANE: "" }) } else { json!({}) };
        json!({
            "metadata": { "name": name, "labels": labels, "annotations": { SERVES: "true" } },
            "status": { "conditions": [{ "type": "Ready", "status": ready }] },
        })
    }
    fn service(name: &str, families: &[&str], has: &[&str]) -> Value {
        let ingress: Vec<Value> = has.iter().map(|ip| json!({ "ip": ip })).collect();
        json!({
            "metadata": { "namespace": "default", "name": name },
            "spec": { "type": "LoadBalancer", "ipFamilies": families },
            "status": { "loadBalancer": { "ingress": ingress } },
        })
    }
    fn plan_for(services: &[Value], nodes: &[Value], own: &str) -> LoadBalancerPlan {
        plan_with_slices(services, nodes, &[], own)
    }
    fn plan_with_slices(
        services: &[Value],
        nodes: &[Value],
        slices: &[Value],
        own: &str,
    ) -> LoadBalancerPlan {
        let ranges = Ranges {
            pool: ["10.88.0.240/29", "fd88::f000/124"].map(|p| p.parse().unwrap()).into(),
            network: ["10.88.0.0/24", "fd88::/64"].map(|p| p.parse().unwrap()).into(),
            machines: ["10.88.0.1".parse().unwrap()].into(),
        };
        let services = Vec::from_iter(services.iter().map(decode));
        let nodes = Vec::from_iter(nodes.iter().map(decode));
        let slices = Vec::from_iter(slices.iter().map(decode));
        plan(&services, &nodes, &slices, &NodeName::new(own).unwrap(), &ranges)
    }

    #[test]
    fn a_requested_address_is_followed_or_explained() {
        let nodes = [node("node1", "True", true)];
        let assigned = |has: &[&str], requested: &str| {
            let mut services = [service("a", &["IPv4"], &["10.88.0.241"]), service("b", &["IPv4"], has)];
            services[1]["spec"]["loadBalancerIP"] = requested.into();
            let plan = plan_for(&services, &nodes, "node1");
            let first = plan.assignments.first().map(|(_, patch)| ingress(&decode(patch))[0].to_string());
            (first.unwrap_or_default(), plan.events.len())
        };
        assert_eq!(assigned(&["10.88.0.242"], "10.88.0.245"), ("10.88.0.245".to_owned(), 0));
        assert_eq!(assigned(&["10.88.0.245"], "10.88.0.245"), (String::new(), 0));
        for unavailable in ["10.88.0.241", "10.88.0.100"] {
            assert_eq!(assigned(&[], unavailable), ("10.88.0.242".to_owned(), 1));
        }
    }

    #[test]
    fn without_a_pool_addresses_from_elsewhere_stay() {
        let services = [decode(&service("a", &["IPv4"], &["10.88.0.100"]))];
        let nodes = [decode(&node("node1", "True", true))];
        let own = NodeName::new("node1").unwrap();
        assert_eq!(plan(&services, &nodes, &[], &own, &Ranges::default()), LoadBalancerPlan::default());
    }

    #[test]
    fn services_cannot_take_machine_addresses() {
        let mut nodes = [node("node1", "True", true)];
        nodes[0]["status"]["addresses"] = json!([{ "type": "InternalIP", "address": "10.88.0.2" }]);
        let services = [json!({ "spec": { "externalIPs": ["10.88.0.1", "10.88.0.2", "10.88.0.100"] } })];
        assert_eq!(plan_for(&services, &nodes, "node1").own, ["10.88.0.100".parse().unwrap()].into());
    }

    #[test]
    fn services_cannot_take_addresses_that_only_annotations_list() {
        let mut nodes = [node("node1", "True", true)];
        nodes[0]["metadata"]["annotations"][addresses::OWN] = "10.88.0.2/24".into();
        nodes[0]["metadata"]["annotations"][addresses::OTHERS] = "10.88.0.201,10.88.0.241".into();
        let external = json!({ "spec": { "externalIPs": ["10.88.0.2", "10.88.0.201"] } });
        let plan = plan_for(&[external, service("a", &["IPv4"], &["10.88.0.241"])], &nodes, "node1");
        assert!(plan.own.is_empty(), "{plan:?}");
        assert_eq!(ingress(&decode(&plan.assignments[0].1))[0].to_string(), "10.88.0.242");
    }

    #[test]
    fn only_a_node_on_its_network_holds_an_address() {
        let mut nodes = [node("node1", "True", true), node("node2", "True", false)];
        nodes[0]["metadata"]["annotations"][addresses::OWN] = "10.77.0.2/24".into();
        nodes[1]["metadata"]["annotations"][addresses::OWN] = "10.77.0.3/24,10.88.0.3/24".into();
        nodes[1]["spec"]["unschedulable"] = true.into();
        let services =
            Vec::from_iter((241..247).map(|n| service("a", &["IPv4"], &[&format!("10.88.0.{n}")])));
        assert_eq!(["node1", "node2"].map(|own| plan_for(&services, &nodes, own).own.len()), [0, 6]);
    }

    #[test]
    fn local_service_is_held_by_a_node_with_its_pods() {
        let nodes: Vec<Value> = (1..=3).map(|n| node(&format!("node{n}"), "True", n == 1)).collect();
        let services: Vec<Value> = (0..4)
            .map(|n| {
                let mut one = service(&format!("s{n}"), &["IPv4"], &[&format!("10.88.0.{}", 241 + n)]);
                one["spec"]["externalTrafficPolicy"] = "Local".into();
                one
            })
            .collect();
        let slice = |name: &str, node: &str, ready: bool| {
            json!({
                "metadata": { "namespace": "default", "labels": { "kubernetes.io/service-name": name } },
                "endpoints": [{ "nodeName": node, "conditions": { "ready": ready } }],
            })
        };
        let slices: Vec<Value> = (0..4)
            .flat_map(|n| [slice(&format!("s{n}"), "node2", true), slice(&format!("s{n}"), "node1", false)])
            .collect();
        assert_eq!(plan_with_slices(&services, &nodes, &slices, "node2").own.len(), 4);
        // If the Service has no pods, any node may hold the address.
        let all = ["node1", "node2", "node3"].map(|n| plan_with_slices(&services, &nodes, &[], n).own.len());
        assert_eq!(all.iter().sum::<usize>(), 4);
    }

    #[test]
    fn cordoned_node_gives_up_its_addresses() {
        let services = [service("a", &["IPv4"], &["10.88.0.241"])];
        let mut nodes = [node("node1", "True", true), node("node2", "True", false)];
        let holder = |nodes: &[Value]| {
            let holds = |name: &str| !plan_for(&services, nodes, name).own.is_empty();
            ["node1", "node2"].iter().position(|name| holds(name)).unwrap()
        };
        let first = holder(&nodes);
        nodes[first]["spec"] = json!({ "unschedulable": true });
        assert_eq!(holder(&nodes), 1 - first);
        nodes[1 - first]["spec"] = json!({ "unschedulable": true });
        assert_eq!(holder(&nodes), first, "if all nodes are cordoned, one must still hold the address");
    }

    #[test]
    fn node_holds_no_address_until_it_can_forward() {
        let services = [service("a", &["IPv4"], &["10.88.0.241"]), service("b", &["IPv4"], &["10.88.0.242"])];
        let mut nodes = [node("node1", "True", true), node("node2", "True", false)];
        for late in [json!("false"), Value::Null] {
            nodes[1]["metadata"]["annotations"][SERVES] = late;
            assert_eq!(plan_for(&services, &nodes, "node1").own.len(), 2);
            assert!(plan_for(&services, &nodes, "node2").own.is_empty());
        }
    }

    #[test]
    fn each_service_gets_its_own_addresses_and_keeps_them() {
        let nodes = [node("node1", "True", true), node("node2", "True", false)];
        let mut services = vec![
            service("a", &["IPv4", "IPv6"], &[]),
            service("b", &["IPv4"], &["10.88.0.241"]),
            service("c", &["IPv4"], &[]),
        ];
        let plan = plan_for(&services, &nodes, "node1");
        let given: Vec<String> =
            plan.assignments.iter().map(|(path, change)| format!("{path} {change}")).collect();
        let status = |s: &str, ips: &str| {
            format!(
                "/api/v1/namespaces/default/services/{s}/status {{\"status\":{{\"loadBalancer\":{{\"ingress\":[{ips}]}}}}}}"
            )
        };
        assert_eq!(
            given,
            [
                status("a", r#"{"ip":"10.88.0.242"},{"ip":"fd88::f000"}"#),
                status("c", r#"{"ip":"10.88.0.243"}"#),
            ]
        );
        assert!(plan_for(&services, &nodes, "node2").assignments.is_empty(), "a worker assigns no addresses");
        // If two Services have the same address, the Service that is listed later keeps it and the other gets a new
        // address.
        services[2] = service("c", &["IPv4"], &["10.88.0.241"]);
        assert_eq!(plan_for(&services, &nodes, "node1").assignments.len(), 2);
    }

    #[test]
    fn each_address_is_held_by_one_ready_node() {
        let mut nodes: Vec<Value> = (1..=3).map(|n| node(&format!("node{n}"), "True", n == 1)).collect();
        let names = ["node1", "node2", "node3"];
        let all: Vec<String> = (0..8).map(|n| format!("10.88.0.{}", 240 + n)).collect();
        let mut services: Vec<Value> = all.iter().map(|a| service(a, &["IPv4"], &[a])).collect();
        services.push(json!({ "spec": { "externalIPs": ["10.88.0.100", "192.0.2.1"] } }));
        let owned = |nodes: &[Value]| names.map(|n| plan_for(&services, nodes, n).own);
        let before = owned(&nodes);
        assert_eq!(before.iter().map(BTreeSet::len).sum::<usize>(), 9, "{before:?}");
        nodes[1] = node("node2", "Unknown", false);
        let after = owned(&nodes);
        assert!(after[1].is_empty());
        assert!(
            after[0].is_superset(&before[0]) && after[2].is_superset(&before[2]),
            "the other nodes keep their addresses"
        );
        assert_eq!(after.iter().map(BTreeSet::len).sum::<usize>(), 9);
    }
}
