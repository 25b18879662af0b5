//! Translates the faults of links and partitions into the devices that carry them now.

use crate::{
    Layout,
    state::faults::{Entry, FaultList, Stage},
};
use std::{collections::BTreeMap, net::IpAddr};
use stead_cluster_file::{Topology, separation};
use stead_core::NodeName;
use stead_machine::{Machine, backend, stored};
use stead_network::faults::{
    Cable, Filter, Group, Partition, Peer, Schedule, TimedFault, TimedPartition, Wire,
};
use stead_spec::faults::{Fault, Faults, Timing, WireFaults};

/// Builds a [`Schedule`] from the machines as they were last started.
struct Builder<'a> {
    layout: &'a Layout,
    topology: &'a Topology,
    machines: BTreeMap<NodeName, Option<Machine>>,
    schedule: Schedule,
}

/// Returns the schedule for the network's supervisor. Its timeline starts when the host booted.
pub(crate) fn schedule(layout: &Layout, topology: &Topology, list: &FaultList, now_us: u64) -> Schedule {
    let schedule = Schedule { began_us: Some(0), ..Schedule::default() };
    let mut builder = Builder { layout, topology, machines: BTreeMap::new(), schedule };
    for network in &topology.networks {
        builder.add_cable(&network.name);
    }
    for entry in list.entries.iter().filter(|entry| !entry.is_healed) {
        builder.add(entry, now_us);
    }
    builder.schedule
}

impl Builder<'_> {
    fn machine(&mut self, node: &NodeName) -> Option<&Machine> {
        self.machines.entry(node.clone()).or_insert_with(|| stored::read(&self.layout.node(node))).as_ref()
    }

    fn devices(&mut self, node: &NodeName) -> Vec<String> {
        let Some(machine) = self.machine(node) else { return Vec::new() };
        (0..).map_while(|nic| backend::device(machine, nic)).collect()
    }

    fn wire(&mut self, node: &NodeName, network: &str) -> Option<Wire> {
        let nic = self.topology.node(node.as_str())?.nic_on(network)?;
        let machine = self.machine(node)?;
        let device = backend::device(machine, backend::nic_on(machine, network)?)?;
        Some(Wire { name: format!("{node}:{}", nic.name), device, bridge: network.to_owned(), mtu: nic.mtu })
    }

    /// Returns the device of a link whose carrier may be removed, and records how to do that.
    fn with_carrier(&mut self, node: &NodeName, network: &str) -> Option<String> {
        let machine = self.machine(node).filter(|machine| machine.backend.supports_carrier_loss())?;
        let nic = backend::nic_on(machine, network)?;
        let device = backend::device(machine, nic)?;
        if let Some(vm_nic) = backend::vm_nic(machine, nic) {
            self.schedule.vm_nics.extend([(device.clone(), vm_nic)]);
        }
        Some(device)
    }

    fn add_cable(&mut self, network: &str) -> Option<()> {
        let [left, right] = self.topology.cable(network)?;
        let ends = [self.with_carrier(left, network)?, self.with_carrier(right, network)?];
        self.schedule.cables.push(Cable { bridge: network.to_owned(), ends });
        Some(())
    }

    fn add_timed(&mut self, wire: Wire, faults: WireFaults, Timing { at_us, lasts_us, every_us }: Timing) {
        self.schedule.timeline.push(TimedFault { wire, faults, at_us, lasts_us, every_us });
    }

    /// The routers that no group lists keep carrying the packets within each group. Their own addresses count as those of the
    /// unlisted nodes.
    fn partition(&mut self, groups: &[Vec<NodeName>], one_way: bool) -> Partition {
        let topology = self.topology;
        let listed = groups.concat();
        let unlisted = topology.nodes.iter().filter(|node| !listed.contains(&node.name));
        let cuts_one_node = listed.len() == 1 && groups.len() == 1;
        let routers = unlisted.clone().filter(|node| node.forwards && !cuts_one_node);
        let routers = Vec::from_iter(routers.map(|node| &node.name));
        let mut groups = groups.to_vec();
        if !routers.is_empty() && (!one_way || groups.len() == 1) {
            groups.push(unlisted.map(|node| node.name.clone()).collect());
        }
        let group = |nodes: Vec<NodeName>| Group {
            devices: nodes
                .iter()
                .filter(|node| !routers.contains(node))
                .flat_map(|node| self.devices(node))
                .collect(),
            addresses: nodes
                .iter()
                .filter(|_| !routers.is_empty())
                .flat_map(|n| addresses(topology, n))
                .collect(),
            nodes,
        };
        let groups = groups.into_iter().map(group).collect();
        Partition {
            groups,
            one_way,
            routers: routers.iter().flat_map(|router| self.devices(router)).collect(),
        }
    }

    /// Skips a fault whose node has not been started with its link.
    fn add(&mut self, entry: &Entry, now_us: u64) -> Option<()> {
        match &entry.fault {
            Fault::Link { node, network, faults } => {
                let wire = self.wire(node, network)?;
                if faults.no_carrier {
                    self.with_carrier(node, network)?;
                }
                if entry.is_standing() && entry.wanted(now_us).is_some() {
                    self.schedule.persistent.push((wire, *faults));
                } else {
                    self.add_timed(wire, *faults, entry.timing);
                }
            }
            Fault::Filter { node, network, port, peer, one_way } => {
                let peer = peer.as_ref().map(|peer| Peer {
                    devices: self.devices(peer),
                    addresses: addresses(self.topology, peer),
                });
                let filter =
                    Filter { device: self.wire(node, network)?.device, port: *port, peer, one_way: *one_way };
                self.schedule.filters.push((filter, entry.timing));
            }
            Fault::Partition { groups, one_way } => {
                let partition = self.partition(groups, *one_way);
                let Timing { at_us, lasts_us, every_us } = entry.timing;
                self.schedule.timed_partitions.push(TimedPartition { partition, at_us, lasts_us, every_us });
            }
            // The host's kernel would still answer for a paused node, whereas a paused VM is silent.
            Fault::Pause { node }
                if self.machine(node).is_some_and(|m| !m.backend.has_kernel() && m.hosting().is_none()) =>
            {
                let applied = entry
                    .applied
                    .as_ref()
                    .filter(|applied| [Stage::Injecting, Stage::InEffect].contains(&applied.stage))?;
                let down = Faults { down: true, ..Faults::default() };
                let timing = Timing { at_us: applied.start_us, every_us: None, ..entry.timing };
                for nic in &self.topology.node(node.as_str())?.nics {
                    if let Some(wire) = self.wire(node, &nic.network) {
                        self.add_timed(wire, WireFaults { from: down, to: down, no_carrier: false }, timing);
                    }
                }
            }
            _ => {}
        }
        Some(())
    }
}

fn addresses(topology: &Topology, node: &NodeName) -> Vec<IpAddr> {
    topology.node(node.as_str()).into_iter().flat_map(|node| node.addresses()).collect()
}

/// Returns the neighbours that each node on a remote must not reach. Their frames do not pass through this host.
pub(crate) fn silenced(
    topology: &Topology,
    list: &FaultList,
    now_us: u64,
) -> BTreeMap<NodeName, Vec<IpAddr>> {
    let mut partitions = Vec::new();
    let mut paused = Vec::new();
    for entry in list.entries.iter().filter(|entry| entry.wanted(now_us).is_some()) {
        match (&entry.fault, entry.applied.as_ref().map(|applied| applied.stage)) {
            (Fault::Partition { groups, one_way }, _) => partitions.push(separation(groups, *one_way)),
            (Fault::Pause { node }, Some(Stage::InEffect)) => paused.push(node),
            _ => {}
        }
    }
    let mut silenced = BTreeMap::new();
    for from in topology.nodes.iter().map(|node| &node.name) {
        let peers = topology.nodes.iter().map(|node| &node.name).filter(|to| *to != from);
        let lost =
            peers.filter(|to| paused.contains(to) || partitions.iter().any(|separates| separates(from, to)));
        silenced.insert(from.clone(), lost.flat_map(|to| addresses(topology, to)).collect());
    }
    silenced
}

/// Returns whether every node has confirmed the neighbours that [`silenced`] returned.
pub(crate) fn is_confirmed(list: &FaultList, wanted: &BTreeMap<NodeName, Vec<IpAddr>>) -> bool {
    list.silenced
        .iter()
        .all(|(node, sent)| sent.confirmed_us.is_some() && wanted.get(node) == Some(&sent.neighbours))
}

/// Moves the faults of a network that is gone to a new one with the same nodes, which is the same under another name.
pub(crate) fn follow_renames(old: &Topology, new: &Topology, list: &mut FaultList) {
    for entry in &mut list.entries {
        let (Fault::Link { network, .. } | Fault::Filter { network, .. }) = &mut entry.fault else {
            continue;
        };
        if has_network(new, network) {
            continue;
        }
        let members = nodes_on(old, network);
        let mut added = new.networks.iter().filter(|candidate| !has_network(old, &candidate.name));
        if let Some(renamed) = added.find(|candidate| nodes_on(new, &candidate.name) == members) {
            network.clone_from(&renamed.name);
        }
    }
}

fn has_network(topology: &Topology, name: &str) -> bool {
    topology.networks.iter().any(|network| network.name == name)
}

fn nodes_on(topology: &Topology, network: &str) -> Vec<NodeName> {
    let attached = topology.nodes.iter().filter(|node| node.nic_on(network).is_some());
    attached.map(|node| node.name.clone()).collect()
}

/// Removes the faults whose node or link is no longer part of the cluster.
pub(crate) fn forget_missing(topology: &Topology, list: &mut FaultList) {
    let exists = |node: &NodeName| topology.node(node.as_str()).is_some();
    list.silenced.retain(|node, _| exists(node));
    list.entries.retain_mut(|entry| match &mut entry.fault {
        Fault::Partition { groups, one_way } => {
            let count = groups.len();
            groups.iter_mut().for_each(|group| group.retain(exists));
            groups.retain(|group| !group.is_empty());
            (groups.len() == count || !*one_way) && topology.partition(groups).is_ok()
        }
        Fault::Filter { peer: Some(peer), .. } if !exists(peer) => false,
        fault => match fault.link() {
            Some((node, network)) => {
                topology.node(node.as_str()).is_some_and(|node| node.nic_on(network).is_some())
            }
            None => fault.node().is_none_or(exists),
        },
    });
}
