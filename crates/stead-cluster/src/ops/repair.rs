//! Finds and repairs what interrupted commands, deleted files and earlier releases have left, so that the rest of a plan
//! does not rely on it.

use super::{down, power};
use crate::{
    Cluster, ClusterError, Events, LockedCluster, Plan, Record,
    apply::memory,
    blocking::blocking,
    faults::life_cycle::{self, Halting},
    plan::{Power, Repair, desired::Desired},
    state::faults::Entry,
};
use stead_core::NodeName;
use stead_machine::supervise;

/// The parts of a plan that are applied before the planner runs, because it can observe only nodes that answer.
pub(crate) struct Preliminaries {
    repairs: Vec<Repair>,
    halting: Halting,
}

impl Preliminaries {
    /// Changes nothing.
    pub(crate) async fn plan(cluster: &Cluster, desired: &Desired) -> Result<Self, ClusterError> {
        let nodes = cluster.layout.existing_nodes()?.into_iter().collect();
        Ok(Self {
            repairs: find(cluster, desired).await?,
            halting: Halting::observe(&cluster.layout, &nodes),
        })
    }

    /// Returns the faults that have ended, and that a refused plan must reinstate.
    pub(crate) async fn apply(
        &self,
        cluster: &LockedCluster,
        events: &Events,
    ) -> Result<Vec<Entry>, ClusterError> {
        life_cycle::save_list(&cluster.layout).await?;
        repair(cluster, &self.repairs, events).await?;
        self.halting.end(&cluster.layout).await
    }

    /// Returns the whole plan.
    pub(crate) fn before(self, rest: Plan) -> Plan {
        Plan { repairs: self.repairs, ends_faults: self.halting.describe(), ..rest }
    }
}

async fn find(cluster: &Cluster, desired: &Desired) -> Result<Vec<Repair>, ClusterError> {
    let mut repairs = Vec::new();
    let nodes = power::unfinished_stops(cluster)?;
    if !nodes.is_empty() {
        repairs.push(Repair::FinishStops { nodes });
    }
    if has_orphans(cluster).await? {
        repairs.push(Repair::StopOrphans);
    }
    if crate::migrate::outdated_network(&cluster.layout).is_some() {
        repairs.push(Repair::ReplaceNetworkSupervisor);
    }
    for node in &desired.nodes {
        if let Some(reason) = memory::obstacle(node)? {
            repairs
                .push(Repair::DiscardMemory { node: node.machine.name.clone(), reason: reason.to_owned() });
        }
    }
    Ok(repairs)
}

async fn repair(cluster: &LockedCluster, repairs: &[Repair], events: &Events) -> Result<(), ClusterError> {
    let layout = &cluster.layout;
    for repair in repairs {
        match repair {
            Repair::FinishStops { nodes } => power::reach(cluster, nodes.clone(), Power::Off, events).await?,
            Repair::StopOrphans => down::kill_orphans(layout, events).await?,
            Repair::ReplaceNetworkSupervisor => {
                crate::migrate::replace_network_supervisor(&cluster.host, layout, events).await?
            }
            Repair::DiscardMemory { node, reason } => memory::discard(layout, node, reason, events)?,
        }
    }
    Ok(())
}

/// Returns whether a machine runs although its files are gone.
async fn has_orphans(cluster: &Cluster) -> Result<bool, ClusterError> {
    let layout = &cluster.layout;
    let Some(record) = Record::load(layout)? else { return Ok(false) };
    // The search reads all processes, so it is done only if a lock file is missing.
    let lacks_lock = |node: &NodeName| !layout.node(node).join("lock").exists();
    if layout.network().join("lock").exists() && !record.spec.node_names().iter().any(lacks_lock) {
        return Ok(false);
    }
    let dir = layout.dir();
    blocking("find orphaned machines", move || !supervise::orphans(&dir).is_empty()).await
}
