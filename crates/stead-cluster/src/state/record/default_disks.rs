//! The data disk and the persistent root that members get unless the cluster file declines them.

use super::Record;
use stead_cluster_file::{Disk, ResolvedNode};
use stead_core::Bytes;
use stead_spec::{DATA_SERIAL, DiskRole};

/// The size of the sparse file, as with `stead create`.
const SIZE: Bytes = Bytes::gib(20);

impl Record {
    /// Returns the cluster file's nodes, with the defaults that depend on the engine.
    pub(crate) fn nodes(&self) -> Vec<ResolvedNode> {
        let mut nodes = self.spec.resolve();
        if self.default_disks && !self.engine.is_none() {
            nodes.iter_mut().filter(|node| node.is_member).for_each(|node| self.add_defaults(node));
        }
        nodes
    }

    fn add_defaults(&self, node: &mut ResolvedNode) {
        let machine = self.spec.machine_of(node);
        let is_kubernetes = self.engine.has_control_planes();
        let lacks_disk = match machine.disks.as_deref() {
            None => true,
            Some([]) => false,
            // Next to other disks, Incus and LXD get the automatic disk of `plan::state_disk`.
            Some(disks) => is_kubernetes && !disks.iter().any(Disk::stores_state),
        };
        // A server finds its own data disk.
        let finds_disk = lacks_disk && node.backend.is_bare_metal();
        if lacks_disk && !finds_disk {
            node.disks.push(Disk { name: DATA_SERIAL.to_owned(), size: SIZE, role: DiskRole::Data });
        }
        // A `hostPath` volume can be anywhere in the root filesystem.
        let can_store_root = finds_disk || node.disks.iter().any(|disk| disk.role == DiskRole::Data);
        node.persistent_root = machine.persistent_root.unwrap_or(is_kubernetes && can_store_root);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use stead_cluster_file::ClusterSpec;

    /// Describes each node as its disks, followed by `/` if it has a persistent root.
    fn disks(engine: &str, keys: &str, default_disks: bool) -> Vec<String> {
        let spec = ClusterSpec::from_yaml("c", &format!("{{name: c, image: i, {keys}}}")).unwrap();
        let image = format!("sha256:{}", "0".repeat(64));
        let record = json!({"schema": 1, "spec": spec, "base_dir": "/", "image": image, "engine": engine});
        let record = Record { default_disks, ..serde_json::from_value(record).unwrap() };
        let describe = |node: ResolvedNode| {
            let names = node.disks.iter().map(|disk| disk.name.as_str());
            Vec::from_iter(names.chain(node.persistent_root.then_some("/"))).join(" ")
        };
        record.nodes().into_iter().map(describe).collect()
    }

    #[test]
    fn members_get_a_data_disk_unless_the_file_declines_it() {
        assert_eq!(disks("incus", "nodes: {node: 1, router: 1}", true), ["data", ""]);
        assert_eq!(disks("lxd", "nodes: [{name: a}, {name: b, machine: {disks: []}}]", true), ["data", ""]);
        assert_eq!(disks("none", "nodes: 1", true), [""]);
    }

    #[test]
    fn kubernetes_members_also_get_a_persistent_root() {
        for (machine, expected) in [
            ("", "data /"),
            ("disks: [{name: own, size: 1GiB, role: data}]", "own /"),
            ("disks: [{name: raw, size: 1GiB}]", "raw data /"),
            ("persistent_root: false", "data"),
            ("disks: []", ""),
            ("backend: incus, remote: home", "data /"),
        ] {
            assert_eq!(disks("kubernetes", &format!("nodes: 1, machine: {{{machine}}}"), true), [expected]);
        }
        for (more, expected) in [("", "/"), (", disks: []", "")] {
            let keys = format!(
                "nodes: [{{name: a, mac: '52:54:00:00:00:01'}}], machine: {{backend: metal{more}}}, \
                 networks: [{{name: lan, ipv4: 10.9.0.0/24}}]"
            );
            assert_eq!(disks("kubernetes", &keys, true), [expected]);
        }
    }

    #[test]
    fn a_cluster_from_before_the_defaults_keeps_its_disks() {
        assert_eq!(disks("incus", "nodes: 1", false), [""]);
        let own = "nodes: 1, machine: {disks: [{name: own, size: 1GiB, role: data}]}";
        assert_eq!(disks("kubernetes", own, false), ["own"]);
    }
}
