//! Fault injection, traffic counters and packet traces for a cluster's links.
//!
//! This module maps link names such as `node1:eth1` to host interfaces and schedules the cluster file's faults.
//! `stead_network` applies the faults and captures frames.

mod trace;

pub use trace::{Hop, TracedPath, trace};

use crate::{
    ClusterError, Host, Layout, Record,
    blocking::blocking,
    error::{NodeProblem, NotUp, RequestError},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};
use stead_files::state;
use stead_machine::{Machine, NodeMachine, StoredMachine, backend};
use stead_model::{
    ClusterName, ClusterSpec, NodeName, Topology,
    cluster::topology,
    faults::{Change, Faults},
};
use stead_network::{
    HostNetworkSpec, NetworkError, capture,
    capture::CaptureError,
    faults,
    faults::{Group, Partition, Schedule, TimedFault, TimedPartition, VmNic, Wire, WireFaults, WiresState},
};

/// A cluster's topology, with the host side of its machines' links.
#[derive(Debug, Clone)]
pub struct Lab {
    cluster: ClusterName,
    topology: Topology,
    machines: BTreeMap<NodeName, Machine>,
    /// The network's state directory.
    dir: PathBuf,
    netns: String,
}

/// The cluster file's faults, with the host's names for the links.
#[derive(Debug, Default)]
struct Timeline {
    faults: Vec<TimedFault>,
    partitions: Vec<TimedPartition>,
    vm_nics: BTreeMap<String, VmNic>,
}

impl Lab {
    /// Loads the topology of a cluster on this host.
    pub fn open(host: &Host, cluster: &ClusterName) -> Result<Self, ClusterError> {
        if host.is_bare_metal(cluster)? {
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
            .map_err(|stead_model::KeyError { key, reason }| RequestError::Key { key, reason })?;
        let mut machines = BTreeMap::new();
        for place in &topology.nodes {
            let machine: Option<NodeMachine> =
                state::read_json(&layout.node(&place.name).join("machine.json"))?;
            machines.extend(machine.map(|machine| (place.name.clone(), machine.to_machine())));
        }
        let network: Option<HostNetworkSpec> = state::read_json(&layout.network().join("network.json"))?;
        Ok(Self {
            cluster: layout.cluster().clone(),
            topology,
            machines,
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
            device: backend::device(self.machines.get(wire.node)?, wire.index)?,
            bridge: wire.nic.network.clone(),
            mtu: wire.nic.mtu,
        })
    }

    /// Checks that a link's carrier can be removed. Returns its entry for [`Schedule::vm_nics`] if it needs one.
    fn carrier_control(&self, link: &str) -> Result<Option<(String, VmNic)>, ClusterError> {
        let found = self.topology.wire(link).map_err(RequestError::UnknownLink)?;
        let machine = self.machines.get(found.node).ok_or_else(|| NotUp::NeverStarted(found.node.clone()))?;
        if !machine.backend.supports_carrier_loss() {
            let problem = NodeProblem::CarrierLoss(machine.backend);
            return Err(RequestError::Node { node: found.node.clone(), problem }.into());
        }
        Ok(backend::device(machine, found.index).zip(backend::vm_nic(machine, found.index)))
    }

    /// Adds the host side of their links to groups of nodes.
    fn with_devices(&self, groups: Vec<Vec<NodeName>>) -> Partition {
        let group = |nodes: Vec<NodeName>| {
            let machines = nodes.iter().filter_map(|node| self.machines.get(node));
            let devices =
                machines.flat_map(|machine| (0..).map_while(move |nic| backend::device(machine, nic)));
            Group { devices: devices.collect(), nodes }
        };
        Partition { groups: groups.into_iter().map(group).collect() }
    }

    fn resolve_partition(&self, groups: &[Vec<NodeName>]) -> Result<Partition, ClusterError> {
        Ok(self.with_devices(self.topology.partition(groups).map_err(RequestError::Partition)?))
    }

    /// Returns all sides of a partition, including the nodes that it does not list.
    pub fn sides<'a>(&'a self, partition: &'a Partition) -> Vec<Vec<&'a NodeName>> {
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
        format!("partition: {}", self.sides(partition).iter().map(names).collect::<Vec<_>>().join(" | "))
    }

    /// Converts the cluster file's faults into a timeline.
    fn timeline(&self, spec: &ClusterSpec) -> Result<Timeline, ClusterError> {
        let mut timeline = Timeline::default();
        for rule in &spec.faults {
            let (at_us, lasts_us, every_us) = (rule.at.0, rule.lasts.map(|t| t.0), rule.every.map(|t| t.0));
            if let Some(groups) = &rule.partition {
                let partition = self.resolve_partition(groups)?;
                timeline.partitions.push(TimedPartition { partition, at_us, lasts_us, every_us });
            }
            let Some(link) = &rule.link else { continue };
            if rule.no_carrier {
                timeline.vm_nics.extend(self.carrier_control(link)?);
            }
            let from = rule.faults();
            let to = if rule.one_way { Faults::default() } else { from };
            let faults = WireFaults { from, to, no_carrier: rule.no_carrier };
            timeline.faults.push(TimedFault { wire: self.wire(link)?, faults, at_us, lasts_us, every_us });
        }
        Ok(timeline)
    }

    async fn change(
        &self,
        change: impl FnOnce(&mut Schedule) + Send + 'static,
    ) -> Result<WiresState, ClusterError> {
        let dir = self.dir.clone();
        let changed = blocking("change faults", move || faults::change(&dir, change)).await?;
        changed.map_err(|source| self.network_error(source))
    }

    fn network_error(&self, source: NetworkError) -> ClusterError {
        ClusterError::Network { cluster: self.cluster.clone(), source: Box::new(source) }
    }

    /// Changes a link's persistent faults, in both directions or only for frames that its node sends. Returns the
    /// link's new state. `no_carrier` removes or restores the carrier; `None` keeps it unless `change` clears all faults.
    ///
    /// # Errors
    /// Fails if the link is unknown, a value is out of range, or the cluster's network is not up.
    pub async fn fault(
        &self,
        link: &str,
        one_way: bool,
        change: Change,
        no_carrier: Option<bool>,
    ) -> Result<WiresState, ClusterError> {
        let wire = self.wire(link)?;
        Faults::default().changed(&change).map_err(RequestError::Fault)?;
        let vm_nic = if no_carrier == Some(true) { self.carrier_control(link)? } else { None };
        let own = wire.clone();
        let state = self.change(move |schedule| {
            let now = schedule.persistent(&wire);
            let changed = |faults: Faults| faults.changed(&change).unwrap_or(faults);
            let to = if one_way { now.to } else { changed(now.to) };
            let no_carrier = no_carrier.unwrap_or(now.no_carrier && !change.clear);
            schedule.vm_nics.extend(vm_nic);
            schedule.set(wire, WireFaults { from: changed(now.from), to, no_carrier });
        });
        let mut state = state.await?;
        state.wires.retain(|one| one.wire.device == own.device);
        Ok(state)
    }

    /// Replaces the persistent partition; see [`Topology::partition`].
    ///
    /// # Errors
    /// Fails if the groups are invalid or the cluster's network is not up.
    pub async fn partition(&self, groups: &[Vec<NodeName>]) -> Result<WiresState, ClusterError> {
        let partition = self.resolve_partition(groups)?;
        let own = partition.clone();
        let state = self.change(move |schedule| schedule.partition = Some(own)).await?;
        if !state.partitions.contains(&partition) {
            // Withdraw the request, so that it does not take effect after the command has failed.
            self.change(|schedule| schedule.partition = None).await?;
        }
        Ok(state)
    }

    /// Clears the faults of one link, or all faults, partitions and the timeline.
    pub async fn heal(&self, link: Option<&str>) -> Result<WiresState, ClusterError> {
        let wire = link.map(|link| self.wire(link)).transpose()?;
        self.change(move |schedule| match wire {
            Some(wire) => {
                schedule.timeline.retain(|timed| timed.wire.device != wire.device);
                schedule.set(wire, WireFaults::default());
            }
            None => {
                let vm_nics = std::mem::take(&mut schedule.vm_nics);
                *schedule = Schedule { revision: schedule.revision, vm_nics, ..Schedule::default() };
            }
        })
        .await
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

/// Starts the cluster file's fault timeline if `up` changed the cluster or the faults changed.
pub(crate) async fn start_timeline(
    layout: &Layout,
    spec: &ClusterSpec,
    is_new: bool,
) -> Result<(), ClusterError> {
    let now = faults::schedule(&layout.network());
    let has_partitions = now.partition.is_some() || !now.timed_partitions.is_empty();
    if spec.faults.is_empty() && now.timeline.is_empty() && now.persistent.is_empty() && !has_partitions {
        return Ok(());
    }
    let lab = Lab::from_spec(layout, spec)?;
    // A link with a persistent fault may have been rewired or removed.
    let wires = lab.wires();
    if now.persistent.iter().any(|(wire, _)| !wires.contains(wire)) {
        let present = move |(old, faults): &(Wire, WireFaults)| {
            Some((wires.iter().find(|wire| wire.device == old.device)?.clone(), *faults))
        };
        lab.change(move |schedule| {
            schedule.persistent = schedule.persistent.iter().filter_map(present).collect()
        })
        .await?;
    }
    // The nodes of a persistent partition may have gained links or been removed.
    if let Some(old) = &now.partition {
        let existing = |group: &Group| {
            let nodes = group.nodes.iter().filter(|node| lab.machines.contains_key(*node));
            Some(nodes.cloned().collect::<Vec<_>>()).filter(|nodes| !nodes.is_empty())
        };
        let new = lab.with_devices(old.groups.iter().filter_map(existing).collect());
        if new != *old {
            let new = Some(new).filter(|new| lab.sides(new).len() > 1);
            lab.change(move |schedule| schedule.partition = new).await?;
        }
    }
    let timeline = lab.timeline(spec)?;
    if !is_new && now.timeline == timeline.faults && now.timed_partitions == timeline.partitions {
        return Ok(());
    }
    match start(&lab, timeline).await?.error {
        Some(message) => Err(lab.network_error(NetworkError::Supervisor { message })),
        None => Ok(()),
    }
}

/// Restarts the cluster file's fault timeline. Fails if the file defines no faults.
pub async fn play(host: &Host, cluster: &ClusterName) -> Result<WiresState, ClusterError> {
    let spec = Record::require(&host.layout(cluster))?.spec;
    if spec.faults.is_empty() {
        return Err(RequestError::NoFaults(cluster.clone()).into());
    }
    let lab = Lab::open(host, cluster)?;
    let timeline = lab.timeline(&spec)?;
    start(&lab, timeline).await
}

async fn start(lab: &Lab, timeline: Timeline) -> Result<WiresState, ClusterError> {
    lab.change(move |schedule| {
        schedule.began_us = Some(faults::since_boot().as_micros() as u64);
        (schedule.timeline, schedule.timed_partitions) = (timeline.faults, timeline.partitions);
        schedule.vm_nics.extend(timeline.vm_nics);
    })
    .await
}

/// Returns the bytes sent and received on each link, by link name. This call blocks.
pub fn traffic(lab: &Lab) -> Result<BTreeMap<String, (u64, u64)>, CaptureError> {
    let counters = capture::counters(&lab.netns)?;
    let counted = |wire: Wire| Some((wire.name, *counters.get(&wire.device)?));
    Ok(lab.wires().into_iter().filter_map(counted).collect())
}
