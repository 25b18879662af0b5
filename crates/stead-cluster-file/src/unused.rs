//! Finds the keys of a cluster file that have no effect.

use crate::{ClusterSpec, Kubernetes, Naming, Nodes};
use stead_core::unused::{UnusedKey, UnusedKeys};

impl ClusterSpec {
    /// Returns a message for each key that has no effect, or with which a feature of Stead does not work.
    pub fn warnings(&self) -> Vec<String> {
        let cautions = self.kubernetes.iter().flat_map(Kubernetes::cautions);
        self.unused_keys().iter().map(ToString::to_string).chain(cautions).collect()
    }

    /// Returns the keys that have no effect in this cluster file.
    pub fn unused_keys(&self) -> Vec<UnusedKey> {
        let mut found = UnusedKeys::default();
        for (name, role) in &self.roles {
            let is_unused = role.first.is_some() && matches!(self.nodes, Nodes::List(_));
            let reason = "nodes in a list are numbered by their position";
            found.when(is_unused, format_args!("roles.{name}.first"), reason);
        }
        for (i, network) in self.networks.iter().enumerate() {
            let reason = "with `host: 0`, the host has no address on the network";
            found.when(network.nat && network.host == Some(0), format_args!("networks[{i}].nat"), reason);
            // xcluster's naming sets `host` on every network.
            let is_unused = !network.over.is_empty()
                && network.host.is_some_and(|host| host != 0)
                && self.naming != Naming::Xcluster;
            let reason = "the host has no address on a VLAN or bond";
            found.when(is_unused, format_args!("networks[{i}].host"), reason);
        }
        if let Some(kubernetes) = self.kubernetes.as_ref().filter(|options| !options.nodes.is_empty()) {
            for node in self.resolve().iter().filter(|node| !node.is_member) {
                let key = format_args!("kubernetes.nodes.{}", node.name);
                let reason = "the node's role does not run Kubernetes";
                found.when(kubernetes.nodes.contains_key(&node.name), key, reason);
            }
        }
        if let Some(kubernetes) = &self.kubernetes {
            found.0.extend(kubernetes.unused_component_keys().map(|(key, reason)| UnusedKey { key, reason }));
            let own = kubernetes.nodes.iter().map(|(name, node)| (format!("nodes.{name}."), &node.labels));
            for (path, labels) in [(String::new(), &kubernetes.labels)].into_iter().chain(own) {
                for label in labels.keys() {
                    let key = format_args!("kubernetes.{path}labels.{label}");
                    found.when(
                        Kubernetes::is_platform_label(label),
                        key,
                        "the kubelet sets this label itself",
                    );
                }
            }
        }
        found.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(unused: Vec<UnusedKey>) -> Vec<String> {
        unused.into_iter().map(|unused| unused.key).collect()
    }

    #[test]
    fn keys_without_effect_are_found() {
        let yaml = "name: a\nimage: a\nnodes: [{name: a}]\nroles: {node: {first: 9}}\nmachine: {cpus: 2}\n";
        let cluster = ClusterSpec::from_yaml("c", yaml).unwrap();
        assert_eq!(keys(cluster.unused_keys()), ["roles.node.first"]);
        let yaml = "name: a\nimage: a\nengine: kubernetes\nnodes: {node: 1, router: 1}\n\
            networks: [{name: lan, ipv4: 10.1.0.0/24}, {name: v, ipv4: 10.2.0.0/24, over: [lan], vlan: 2, host: 99}]\n\
            kubernetes: {nodes: {node1: {labels: {a: b}}, router1: {labels: {a: b}}}}\n";
        let cluster = ClusterSpec::from_yaml("c", yaml).unwrap();
        assert_eq!(keys(cluster.unused_keys()), ["networks[1].host", "kubernetes.nodes.router1"]);
    }
}
