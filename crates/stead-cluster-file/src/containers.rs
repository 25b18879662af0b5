//! The keys of a cluster file that a compose file needs: `container`, and a node's `hostname`, `aliases` and `after`.

use super::{BackendChoice, ClusterSpec, EngineKind, NodeEntry, Nodes, mounts::Mount};
use std::{collections::BTreeMap, net::IpAddr};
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

    /// Returns the addresses of each hostname and alias.
    pub fn host_names(&self) -> BTreeMap<String, Vec<IpAddr>> {
        let mut names: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        if self.listed_nodes().iter().all(|entry| entry.hostname.is_none() && entry.aliases.is_empty()) {
            return names;
        }
        for (entry, node) in self.listed_nodes().iter().zip(self.resolve()) {
            let Some(address) = node.nics.first().and_then(|nic| nic.addresses.first()) else { continue };
            for name in entry.hostname.iter().chain(&entry.aliases) {
                names.entry(name.clone()).or_default().push(address.addr());
            }
        }
        names.values_mut().for_each(Vec::dedup);
        names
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
        if let Some(name) = node.aliases.iter().find(|name| !is_host_name(name)) {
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
    for (name, role) in &spec.roles {
        let Some(container) = &role.container else { continue };
        let key = format!("roles.{name}.container");
        check_count(&key, "volumes", container.volumes.len(), MAX_ENTRIES)?;
        container.check().map_err(|error| KeyError::new(format!("{key}.{}", error.key), error.reason))?;
        for node in spec.resolve().into_iter().filter(|node| node.role == *name) {
            let is_elsewhere =
                matches!(node.backend, BackendChoice::Fixed(it) if it.is_remote() || it.is_bare_metal());
            if is_elsewhere || !node.persistent_root {
                return Err(KeyError::new(key, "requires `persistent_root`, and nodes on this host"));
            }
        }
    }
    Ok(())
}
