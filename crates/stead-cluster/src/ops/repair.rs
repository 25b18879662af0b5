//! Finds and repairs what interrupted commands, deleted files and earlier releases have left, so that the rest of a plan
//! does not rely on it.

use super::{down, power};
use crate::{
    Cluster, ClusterError, Events, LockedCluster, Record,
    apply::{compat, memory},
    blocking::blocking,
    plan::{Power, Repair, desired::Desired},
};
use stead_core::NodeName;
use stead_machine::supervise;

/// Changes nothing.
pub(crate) async fn plan(cluster: &Cluster, desired: &Desired) -> Result<Vec<Repair>, ClusterError> {
    let mut repairs = Vec::new();
    let nodes = power::unfinished_stops(cluster)?;
    if !nodes.is_empty() {
        repairs.push(Repair::FinishStops { nodes });
    }
    if has_orphans(cluster).await? {
        repairs.push(Repair::StopOrphans);
    }
    if compat::outdated_network(&cluster.layout).is_some() {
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

pub(crate) async fn apply(
    cluster: &LockedCluster,
    repairs: &[Repair],
    events: &Events,
) -> Result<(), ClusterError> {
    let layout = &cluster.layout;
    for repair in repairs {
        match repair {
            Repair::FinishStops { nodes } => power::reach(cluster, nodes.clone(), Power::Off, events).await?,
            Repair::StopOrphans => down::kill_orphans(layout, events).await?,
            Repair::ReplaceNetworkSupervisor => {
                compat::replace_network_supervisor(&cluster.host, layout, events).await?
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
