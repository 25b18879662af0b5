//! The keys of a cluster file that a compose file needs: `container`, and a node's `hostname`, `aliases` and `after`.

use super::{BackendChoice, ClusterSpec, EngineKind, NodeEntry, Nodes, ResolvedNode, mounts::Mount};
use std::{collections::BTreeMap, net::IpAddr, sync::Arc};
use stead_core::{
    KeyError, NodeName,
    text::{MAX_ENTRIES, check_count, is_host_name},
};
use stead_spec::node::Sharing;

/// `HOST_NAME_MAX` of Linux.
const MAX_HOSTNAME_BYTES: usize = 64;

impl ClusterSpec {
    /// Returns a node's entry, if the file has a list of nodes.
    pub fn entry(&self, node: &NodeName) -> Option<&NodeEntry> {
        self.listed_nodes().iter().find(|entry| entry.name == *node)
    }

    /// Returns for each node the addresses at which it reaches each hostname and alias. `all` is the result of [`Self::resolve`].
    /// Nodes on the same networks share one table, because each table can list all nodes.
    pub fn host_names(&self, all: &[ResolvedNode]) -> Vec<Arc<BTreeMap<String, Vec<IpAddr>>>> {
        let mut tables = BTreeMap::new();
        let of_node = all.iter().map(|viewer| {
            let networks = Vec::from_iter(viewer.nics.iter().map(|nic| &nic.network));
            Arc::clone(tables.entry(networks).or_insert_with(|| Arc::new(self.names_seen_by(viewer, all))))
        });
        of_node.collect()
    }

    fn names_seen_by(&self, viewer: &ResolvedNode, all: &[ResolvedNode]) -> BTreeMap<String, Vec<IpAddr>> {
        let mut names: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        for (entry, node) in self.listed_nodes().iter().zip(all) {
            let common = viewer.nics.iter().filter_map(|nic| node.nic_on(&nic.network));
            let mut known: Vec<&String> = Vec::new();
            for (nic, address) in common.filter_map(|nic| Some((nic, nic.addresses.first()?))) {
                let on_network = entry.network_aliases.get(&nic.network).into_iter().flatten();
                for name in entry.hostname.iter().chain(&entry.aliases).chain(on_network) {
                    if !known.contains(&name) {
                        known.push(name);
                        names.entry(name.clone()).or_default().push(address.addr());
                    }
                }
            }
        }
        names
    }

    /// Returns whether every node runs a container. Such nodes need not all be on the first network.
    pub fn has_only_containers(&self) -> bool {
        let is_container = |entry: &NodeEntry| {
            entry
                .role
                .as_ref()
                .and_then(|role| self.roles.get(role))
                .is_some_and(|role| role.container.is_some())
        };
        !self.listed_nodes().is_empty() && self.listed_nodes().iter().all(is_container)
    }

    /// Returns the kind of the container's volume that an entry of `mounts` provides, unless the node copies it.
    pub fn sharing_of(&self, mount: &Mount) -> Option<Sharing> {
        let roles =
            self.roles.iter().filter(|(name, _)| mount.nodes.as_ref().is_none_or(|it| it.contains(name)));
        let mut volumes = roles.filter_map(|(_, role)| role.container.as_ref()).flat_map(|it| &it.volumes);
        volumes.find(|volume| volume.source.as_ref() == Some(&mount.target))?.sharing
    }

    /// Returns whether a container writes to files of this host.
    pub fn has_volumes_on_host(&self) -> bool {
        self.mounts.iter().any(|mount| !mount.read_only && self.sharing_of(mount).is_some())
    }

    fn listed_nodes(&self) -> &[NodeEntry] {
        match &self.nodes {
            Nodes::List(nodes) => nodes,
            Nodes::Count(_) | Nodes::Roles(_) => &[],
        }
    }
}

pub(super) fn check(spec: &ClusterSpec) -> Result<(), KeyError> {
    let nodes = spec.listed_nodes();
    for (index, node) in nodes.iter().enumerate() {
        let key = |name: &str| format!("nodes[{index}].{name}");
        check_count(&key("aliases"), "names", node.aliases.len(), MAX_ENTRIES)?;
        check_count(&key("after"), "nodes", node.after.len(), MAX_ENTRIES)?;
        if let Some(name) =
            node.hostname.iter().find(|name| !is_host_name(name) || name.len() > MAX_HOSTNAME_BYTES)
        {
            return Err(KeyError::new(key("hostname"), format!("{name:?} is not a valid hostname")));
        }
        let on_networks = node.network_aliases.values().flatten();
        check_count(&key("network_aliases"), "names", on_networks.clone().count(), MAX_ENTRIES)?;
        if let Some(name) =
            node.network_aliases.keys().find(|name| spec.networks.iter().all(|it| it.name != **name))
        {
            return Err(KeyError::new(key("network_aliases"), format!("{name:?} is not a network")));
        }
        if let Some(name) = node.aliases.iter().chain(on_networks).find(|name| !is_host_name(name)) {
            return Err(KeyError::new(key("aliases"), format!("{name:?} is not a valid hostname")));
        }
        if !node.after.is_empty() && (spec.engine_kind() != Some(EngineKind::None) || spec.is_bare_metal()) {
            return Err(KeyError::new(
                key("after"),
                "requires `engine: none`, and is not supported on bare metal",
            ));
        }
        if let Some(name) =
            node.after.iter().find(|name| nodes[..index].iter().all(|other| other.name != **name))
        {
            return Err(KeyError::new(key("after"), format!("{name} is not an earlier node of the list")));
        }
    }
    check_roles(spec)
}

fn check_roles(spec: &ClusterSpec) -> Result<(), KeyError> {
    let nodes = std::cell::LazyCell::new(|| spec.resolve());
    for (name, role) in &spec.roles {
        let Some(container) = &role.container else { continue };
        let key = format!("roles.{name}.container");
        check_count(&key, "volumes", container.volumes.len(), MAX_ENTRIES)?;
        container.check().map_err(|error| KeyError::new(format!("{key}.{}", error.key), error.reason))?;
        for node in nodes.iter().filter(|node| node.role == *name) {
            let first =
                node.nics.first().and_then(|nic| spec.networks.iter().find(|it| it.name == nic.network));
            if first.is_none_or(|network| network.host_addresses().is_empty()) {
                return Err(KeyError::new(
                    key,
                    format!("the host needs an address on the first network of {}", node.name),
                ));
            }
            let is_elsewhere =
                matches!(node.backend, BackendChoice::Fixed(it) if it.is_remote() || it.is_bare_metal());
            if is_elsewhere || !node.persistent_root {
                return Err(KeyError::new(key, "requires `persistent_root`, and nodes on this host"));
            }
        }
    }
    Ok(())
}
