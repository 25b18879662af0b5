//! Finds keys that are valid but have no effect in their context.
//!
//! Commands only warn about these keys, because earlier releases accepted files that contain them.

use crate::{
    ClusterSpec, MachineFile, Recipe,
    cluster::{BackendChoice, Kubernetes, Naming, Nodes},
    machine::{NicKind, RngArg},
    recipe::RecipeKind,
};
use std::fmt;

/// A key that has no effect. Displayed as `KEY has no effect: REASON`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnusedKey {
    /// The key's path, such as `files[2].mode`.
    pub key: String,
    /// An explanation, starting in lowercase.
    pub reason: &'static str,
}

impl fmt::Display for UnusedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has no effect: {}", self.key, self.reason)
    }
}

#[derive(Default)]
struct UnusedKeys(Vec<UnusedKey>);

impl UnusedKeys {
    fn when(&mut self, is_unused: bool, key: impl fmt::Display, reason: &'static str) {
        if is_unused {
            self.0.push(UnusedKey { key: key.to_string(), reason });
        }
    }
}

impl Recipe {
    /// Returns the keys that have no effect in this recipe.
    pub fn unused_keys(&self) -> Vec<UnusedKey> {
        let mut found = UnusedKeys::default();
        if let Some(kernel) = &self.kernel {
            let is_unused = kernel.modules_path.is_some() && kernel.path.is_none();
            found.when(is_unused, "kernel.modules_path", "it applies only with `kernel.path`");
        }
        for (i, file) in self.files.iter().enumerate() {
            let is_unused = file.optional && file.source.is_none();
            found.when(is_unused, format_args!("files[{i}].optional"), "it applies only with `source`");
            let is_unused = file.mode.is_some() && file.symlink.is_some();
            found.when(is_unused, format_args!("files[{i}].mode"), "a symbolic link has no mode");
        }
        let system = &self.system;
        for (i, disk) in system.disks.iter().enumerate() {
            let is_unused = !disk.binds.is_empty() && disk.mount.is_none();
            found.when(is_unused, format_args!("disks[{i}].binds"), "it applies only with `mount`");
        }
        for (key, is_absent) in [
            ("sysctl", system.sysctl.is_empty()),
            ("onboot", system.onboot.is_empty()),
            ("services", system.services.is_empty()),
            ("disks", system.disks.is_empty()),
            ("engine", system.engine.is_none()),
        ] {
            let reason = "an instance image boots its own init system, not stead-node";
            found.when(self.kind == RecipeKind::Instance && !is_absent, key, reason);
        }
        found.0
    }
}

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

impl MachineFile {
    /// Returns the keys that have no effect on this machine. A `detached` machine always stores its changes in a file.
    pub fn unused_keys(&self, detached: bool) -> Vec<UnusedKey> {
        let mut found = UnusedKeys::default();
        let shares_kernel = matches!(self.backend, BackendChoice::Fixed(backend) if !backend.has_kernel());
        found.when(shares_kernel && self.cmdline.is_some(), "cmdline", "this backend uses the host's kernel");
        let is_unused = self.keep_size.is_some() && self.keep.is_none() && !detached;
        found.when(is_unused, "keep_size", "changes stay in memory without --keep or --detach");
        let nics = self.nics();
        let is_unused = shares_kernel && self.metadata.is_some() && nics.is_empty();
        found.when(
            is_unused,
            "metadata",
            "this backend serves metadata over a NIC, and the machine has none",
        );
        let is_unused = self.metadata.is_none() && nics.iter().any(|nic| nic.has_metadata);
        found.when(is_unused, "nics", "/allow-mmds requires `metadata`");
        let is_unused = nics.iter().any(|nic| nic.has_metadata && matches!(nic.kind, NicKind::Tap(_)))
            && !matches!(self.backend, BackendChoice::Fixed(backend) if backend.serves_metadata_on_taps());
        found.when(is_unused, "nics", "only Firecracker supports /allow-mmds on a tap device");
        let has_burst = matches!(self.rng, Some(RngArg::Limited(rate)) if rate.burst > 0);
        let bursts = matches!(self.backend, BackendChoice::Fixed(backend) if backend.supports_bursts());
        found.when(has_burst && !bursts, "rng", "only Firecracker supports a burst after `+`");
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
        let yaml =
            "name: a\nkind: instance\nbase: {tar: a}\nhostname: a\nservices: [{name: a, command: [a]}]\n";
        assert_eq!(keys(Recipe::from_yaml("r", yaml).unwrap().unused_keys()), ["services"]);
        let yaml = "name: a\nimage: a\nnodes: [{name: a}]\nroles: {node: {first: 9}}\nmachine: {cpus: 2}\n";
        let cluster = ClusterSpec::from_yaml("c", yaml).unwrap();
        assert_eq!(keys(cluster.unused_keys()), ["roles.node.first"]);
        let machine = MachineFile::from_yaml("m", "image: a\nkeep_size: 1GiB\ncmdline: a\n").unwrap();
        assert_eq!(keys(machine.unused_keys(false)), ["keep_size"]);
        assert!(machine.unused_keys(true).is_empty());
    }

    #[test]
    fn settings_for_something_that_cannot_use_them_are_found() {
        let yaml = "name: a\nbase: {tar: a}\n\
            disks: [{name: d, match: {serial: d}, filesystem: ext4, label: d, binds: {a: /a}}]\n";
        assert_eq!(keys(Recipe::from_yaml("r", yaml).unwrap().unused_keys()), ["disks[0].binds"]);
        let yaml = "name: a\nimage: a\nengine: kubernetes\nnodes: {node: 1, router: 1}\n\
            networks: [{name: lan, ipv4: 10.1.0.0/24}, {name: v, ipv4: 10.2.0.0/24, over: [lan], vlan: 2, host: 99}]\n\
            kubernetes: {nodes: {node1: {labels: {a: b}}, router1: {labels: {a: b}}}}\n";
        let cluster = ClusterSpec::from_yaml("c", yaml).unwrap();
        assert_eq!(keys(cluster.unused_keys()), ["networks[1].host", "kubernetes.nodes.router1"]);
        for (backend, count) in [("qemu", 1), ("firecracker", 0)] {
            let yaml = format!("image: a\nbackend: {backend}\nmetadata: m.json\nnics: [tap0/allow-mmds]\n");
            assert_eq!(MachineFile::from_yaml("m", &yaml).unwrap().unused_keys(false).len(), count);
        }
    }
}
