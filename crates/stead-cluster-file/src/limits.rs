//! Size limits for cluster files, as listed in docs/reference/limits.md.
//!
//! The limits are checked before anything else, which bounds the time and memory that the other checks use.

use super::{ClusterOptions, ClusterSpec, MAX_NODES, Nodes, RouteRule};
use std::collections::BTreeMap;
use stead_core::{
    KeyError, NodeName,
    text::{MAX_ENTRIES, check_count, json_bytes},
};

/// Maximum number of entries in `publish` and in `faults`, and of names in all partitions or all mounts.
const MAX_RULES: usize = 4096;
/// Maximum number of entries in `mounts`.
const MAX_MOUNTS: usize = 4096;
/// Maximum number of networks in one bond.
const MAX_BOND_LINKS: usize = 64;
/// The maximum total number of interfaces in a cluster. The same limit applies to the total number of next hops in
/// `routes`. It allows 20 per node in a cluster of [`MAX_NODES`] nodes.
const MAX_TOTAL: usize = 20_000;
/// Maximum total size, in bytes, of the settings that nodes share. They are counted once for each node that gets a copy.
const MAX_SHARED_BYTES: usize = 64 << 20;
/// Maximum number of next hops to compare when computing routes. A ring of [`MAX_NODES`] routers needs 4 million.
const MAX_ROUTE_CANDIDATES: usize = 8_000_000;

/// Checks the length of each list.
pub(super) fn check_lists(spec: &ClusterSpec) -> Result<(), KeyError> {
    let key = if spec.links.len() > spec.networks.len() { "links" } else { "networks" };
    check_count(key, "networks and links", spec.networks.len() + spec.links.len(), MAX_ENTRIES)?;
    check_count("roles", "roles", spec.roles.len(), MAX_ENTRIES)?;
    check_count("publish", "ports", spec.publish.len(), MAX_RULES)?;
    check_count("faults", "faults", spec.faults.len(), MAX_RULES)?;
    let grouped = spec.faults.iter().flat_map(|rule| &rule.partition).flatten().map(Vec::len).sum();
    check_count("faults", "names in partitions", grouped, MAX_RULES)?;
    check_count(
        "faults",
        "names in `node`",
        spec.faults.iter().map(|rule| rule.node.len()).sum(),
        MAX_RULES,
    )?;
    check_count("mounts", "mounts", spec.mounts.len(), MAX_MOUNTS)?;
    let selected = spec.mounts.iter().flat_map(|mount| &mount.nodes).map(Vec::len).sum();
    check_count("mounts", "names in `nodes`", selected, MAX_RULES)?;
    match &spec.nodes {
        Nodes::Count(_) => {}
        Nodes::Roles(counts) => check_count("nodes", "roles", counts.0.len(), MAX_ENTRIES)?,
        Nodes::List(nodes) if nodes.len() > MAX_NODES as usize => {
            return Err(KeyError::new(
                "nodes",
                format!("the list has {} nodes, but must have between 1 and {MAX_NODES}", nodes.len()),
            ));
        }
        Nodes::List(_) => {}
    }
    for (i, network) in spec.networks.iter().enumerate() {
        check_count(&format!("networks[{i}].over"), "networks", network.over.len(), MAX_BOND_LINKS)?;
    }
    let listed = spec.networks.iter().flat_map(|network| &network.nodes).map(Vec::len).sum();
    check_count("networks", "interfaces", listed, MAX_TOTAL)?;
    if let Some(k) = &spec.kubernetes {
        for (key, count) in [
            ("pod_cidrs", k.pod_cidrs.len()),
            ("service_cidrs", k.service_cidrs.len()),
            ("load_balancer_cidrs", k.load_balancer_cidrs.as_ref().map_or(0, Vec::len)),
            ("clusters", k.clusters.values().map(ClusterOptions::entries).sum()),
            ("api_names", k.api_names.len()),
            ("manifests", k.manifest_paths().count()),
            ("images", k.images.len()),
            ("cni_plugins", k.cni_plugins.len()),
            ("labels", k.labels.len()),
        ] {
            check_count(&format!("kubernetes.{key}"), "entries", count, MAX_ENTRIES)?;
        }
    }
    Ok(())
}

/// Checks the totals that grow with the number of nodes. Links must already have been converted to networks.
pub(super) fn check_totals(spec: &ClusterSpec) -> Result<(), KeyError> {
    let nodes = spec.names_and_roles();
    check_count(
        "nodes",
        "bytes of shared settings for all nodes",
        shared_bytes(spec, &nodes),
        MAX_SHARED_BYTES,
    )?;

    let hops = |routes: &[RouteRule]| routes.iter().map(|route| route.via.len().max(1)).sum::<usize>();
    let mut next_hops = 0;
    for (i, (_, role)) in nodes.iter().enumerate() {
        let own = if let Nodes::List(list) = &spec.nodes { hops(&list[i].routes) } else { 0 };
        let of_node = own + spec.roles.get(role).map_or(0, |role| hops(&role.routes));
        check_count("routes", "next hops of one node", of_node, MAX_ENTRIES)?;
        next_hops += of_node;
    }
    check_count("routes", "next hops of all nodes", next_hops, MAX_TOTAL)?;

    let (mut interfaces, mut neighbours, mut destinations) = (0, 0, 0);
    for (i, network) in spec.networks.iter().enumerate() {
        let attached: Vec<_> = nodes.iter().filter(|(name, role)| network.attaches(name, role)).collect();
        interfaces += attached.len();
        check_count("networks", "interfaces", interfaces, MAX_TOTAL)?;
        // The first network is never used for routing.
        if i > 0 {
            neighbours += attached.len() * attached.iter().filter(|(_, role)| spec.forwards(role)).count();
            destinations += usize::from(attached.len() < nodes.len());
        }
    }
    check_count("networks", "possible routes", neighbours * destinations, MAX_ROUTE_CANDIDATES)
}

/// `nodes` has the name and the role of each node.
fn shared_bytes(spec: &ClusterSpec, nodes: &[(NodeName, NodeName)]) -> usize {
    let mut counts: BTreeMap<&NodeName, usize> = BTreeMap::new();
    for (name, role) in nodes {
        *counts.entry(role).or_default() += 1;
        counts.entry(name).or_insert(1);
    }
    let count = |name: &NodeName| counts.get(name).copied().unwrap_or(0);
    let kubernetes =
        spec.kubernetes.as_ref().map(|k| (&k.components, &k.feature_gates, &k.labels, &k.registries));
    let of_cluster = (&spec.machine, &spec.overlays, &spec.services, &spec.sysctl, &spec.watch, &spec.engine);
    let of_roles = spec.roles.iter().map(|(name, role)| json_bytes(role) * count(name));
    let of_mounts = spec.mounts.iter().map(|mount| {
        let copies = mount.nodes.as_ref().map_or(nodes.len(), |names| names.iter().map(count).sum());
        json_bytes(&(&mount.source, &mount.target)) * copies
    });
    json_bytes(&(of_cluster, kubernetes)) * nodes.len() + of_roles.chain(of_mounts).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use crate::ClusterSpec;

    fn error(rest: &str) -> String {
        ClusterSpec::from_yaml("c", &format!("name: a\nimage: a\n{rest}")).unwrap_err().to_string()
    }

    fn networks(count: usize, more: &str) -> String {
        let network = |n: usize| format!("- {{name: n{n}, ipv6: 'fd00:{n:x}::/64'{more}}}\n");
        format!(
            "networks:\n- {{name: lan, ipv4: 10.0.0.0/16}}\n{}",
            (1..count).map(network).collect::<String>()
        )
    }

    #[test]
    fn shared_settings_count_once_for_each_node() {
        for setting in [
            "machine: {kernel_arguments: [LONG]}",
            "services: [{name: a, command: [/a, LONG]}]",
            "roles: {node: {services: [{name: a, command: [/a, LONG]}]}}",
            "sysctl: {a.b: LONG}",
            "watch: {calls: [LONG]}",
            "mounts: [{source: LONG, target: /a}]",
            "mounts: [{source: LONG, target: /a, nodes: [node]}]",
            "engine: {kind: incus, preseed: {config: {user.a: LONG}}}",
            "kubernetes: {feature_gates: {? LONG : true}}",
        ] {
            let error = error(&format!("nodes: 1000\n{}", setting.replace("LONG", &"x".repeat(70_000))));
            assert!(error.contains("for all nodes exceed"), "{setting}: {error}");
        }
    }

    #[test]
    fn oversized_clusters_are_rejected_with_their_limit() {
        for (rest, expected) in [
            (format!("nodes: 2\n{}", networks(1025, "")), "1025 networks and links exceed the limit of 1024"),
            (format!("nodes: 1000\n{}", networks(21, "")), "interfaces exceed the limit of 20000"),
            (
                format!("nodes: {{node: 1, router: 900}}\n{}", networks(5, ", nodes: [router]")),
                "possible routes exceed",
            ),
        ] {
            let error = error(&rest);
            assert!(error.contains(expected), "{error}");
        }
    }
}
