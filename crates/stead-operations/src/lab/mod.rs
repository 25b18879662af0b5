//! Traffic counters, packet traces and test connections for a cluster's links.
//!
//! This module maps link names such as `node1:eth1` to host interfaces. `stead_network` captures the frames.

pub mod connections;
mod destination;
mod paths;
mod trace;

pub use destination::{Destination, Endpoint};
pub use paths::{Hop, TracedPath};
pub use trace::{Trace, trace};

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};
use stead_cluster::{
    ClusterError, Host, Layout, Record,
    error::{NotUp, RequestError},
};
use stead_cluster_file::{ClusterSpec, Topology, topology};
use stead_core::{ClusterName, NodeName};
use stead_files::state;
use stead_machine::{NodeMachine, StoredMachine, backend};
use stead_network::{
    HostNetworkSpec, capture,
    capture::CaptureError,
    faults,
    faults::{Partition, Wire, WiresState},
};

/// A cluster's topology, with the host side of its machines' links.
#[derive(Debug, Clone)]
pub struct Lab {
    cluster: ClusterName,
    topology: Topology,
    /// The host's device for each interface of the nodes that have been started.
    devices: BTreeMap<NodeName, Vec<Option<String>>>,
    /// The network's state directory.
    dir: PathBuf,
    netns: String,
}

impl Lab {
    /// Loads the topology of a cluster on this host.
    pub fn open(host: &Host, cluster: &ClusterName) -> Result<Self, ClusterError> {
        if !host.site(cluster)?.controls(stead_cluster::Capability::Network) {
            return Err(RequestError::MetalLinks(cluster.clone()).into());
        }
        let layout = host.layout(cluster);
        let spec = Record::require(&layout)?.spec;
        if let Some(remote) = &spec.machine.remote {
            return Err(
                RequestError::LinksOnRemote { cluster: cluster.clone(), remote: remote.to_string() }.into()
            );
        }
        Self::from_spec(&layout, &spec)
    }

    fn from_spec(layout: &Layout, spec: &ClusterSpec) -> Result<Self, ClusterError> {
        let topology = Topology::from_spec(spec)
            .map_err(|stead_core::KeyError { key, reason }| RequestError::Key { key, reason })?;
        let mut devices = BTreeMap::new();
        for place in &topology.nodes {
            let machine: Option<NodeMachine> =
                state::read_json(&layout.node(&place.name).join("machine.json"))?;
            if let Some(machine) = machine.map(|stored| stored.to_machine()) {
                let of_nics = (0..machine.nics.len()).map(|nic| backend::device(&machine, nic));
                devices.insert(place.name.clone(), of_nics.collect());
            }
        }
        let network: Option<HostNetworkSpec> = state::read_json(&layout.network().join("network.json"))?;
        Ok(Self {
            cluster: layout.cluster().clone(),
            topology,
            devices,
            dir: layout.network(),
            netns: network.map_or_else(|| format!("stead-{}", layout.cluster()), |network| network.netns()),
        })
    }

    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns the network namespace that contains the links.
    pub fn netns(&self) -> &str {
        &self.netns
    }

    /// Looks up a link by name; see [`Topology::wire`].
    ///
    /// # Errors
    /// Fails if the name is unknown or ambiguous, or if the node has never been started.
    pub fn wire(&self, link: &str) -> Result<Wire, ClusterError> {
        let found = self.topology.wire(link).map_err(RequestError::UnknownLink)?;
        self.on_host(&found).ok_or_else(|| NotUp::NeverStarted(found.node.clone()).into())
    }

    /// Returns the links of all nodes that have been started.
    pub fn wires(&self) -> Vec<Wire> {
        let all = self.topology.nodes.iter().flat_map(|place| {
            let wires = place.nics.iter().filter(|nic| nic.is_physical()).enumerate();
            wires.map(move |(index, nic)| topology::Wire { node: &place.name, nic, index })
        });
        all.filter_map(|wire| self.on_host(&wire)).collect()
    }

    fn on_host(&self, wire: &topology::Wire<'_>) -> Option<Wire> {
        Some(Wire {
            name: format!("{}:{}", wire.node, wire.nic.name),
            device: self.devices.get(wire.node)?.get(wire.index)?.clone()?,
            bridge: wire.nic.network.clone(),
            mtu: wire.nic.mtu,
        })
    }

    /// Returns all sides of a partition, including the nodes that it does not list.
    fn sides<'a>(&'a self, partition: &'a Partition) -> Vec<Vec<&'a NodeName>> {
        let mut sides: Vec<Vec<&NodeName>> =
            partition.groups.iter().map(|g| g.nodes.iter().collect()).collect();
        let listed: BTreeSet<&NodeName> = sides.iter().flatten().copied().collect();
        sides.push(
            self.topology.nodes.iter().map(|node| &node.name).filter(|n| !listed.contains(n)).collect(),
        );
        sides.retain(|side| !side.is_empty());
        sides
    }

    /// Formats a partition as `partition: node1,node2 | node3`.
    pub fn describe(&self, partition: &Partition) -> String {
        let names = |side: &Vec<&NodeName>| side.iter().map(|n| n.as_str()).collect::<Vec<_>>().join(",");
        let sides: Vec<String> = self.sides(partition).iter().map(names).collect();
        match &sides[..] {
            [from, to, ..] if partition.one_way => format!("partition: {from} cannot send to {to}"),
            _ => format!("partition: {}", sides.join(" | ")),
        }
    }

    /// Fails with [`ClusterError::NotUp`] unless the network's supervisor is running. Links that have faults carry no
    /// traffic without the supervisor.
    pub fn require_up(&self) -> Result<(), ClusterError> {
        let network: Option<HostNetworkSpec> = state::read_json(&self.dir.join("network.json"))?;
        match network.as_ref().and_then(stead_network::observe) {
            Some(_) => Ok(()),
            None => Err(NotUp::Network(self.cluster.clone()).into()),
        }
    }

    /// Returns the active faults, as last reported by the network's supervisor.
    pub fn faults(&self) -> WiresState {
        faults::state(&self.dir)
    }
}

/// Returns the bytes sent and received on each link, by link name. This call blocks.
pub fn traffic(lab: &Lab) -> Result<BTreeMap<String, (u64, u64)>, CaptureError> {
    let counters = capture::counters(&lab.netns)?;
    let counted = |wire: Wire| Some((wire.name, *counters.get(&wire.device)?));
    Ok(lab.wires().into_iter().filter_map(counted).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a lab with two routers, with all machines started.
    pub(super) fn lab() -> Lab {
        let yaml = "nodes: {node: 1, router: 2, tester: 1}\naddresses: ['10.1.{net}.{index}/24']\nnetworks:\n\
                    - {name: lan}\n- {name: inside, nodes: [node, router]}\n- {name: outside, nodes: [router, tester]}\n";
        let spec = ClusterSpec::from_yaml("c", &format!("name: demo\nimage: incus-node\n{yaml}"));
        let topology = Topology::from_spec(&spec.unwrap()).unwrap();
        let devices = topology.nodes.iter().map(|node| {
            let names = node.nics.iter().map(|nic| Some(format!("{}-{}", node.name, nic.name)));
            (node.name.clone(), names.collect())
        });
        Lab {
            cluster: "demo".parse().unwrap(),
            devices: devices.collect(),
            topology,
            dir: "/s".into(),
            netns: "stead-demo".into(),
        }
    }
}
