//! Adds the faults of the cluster file to the list.

use crate::store;
use stead_cluster::{
    Cluster, ClusterError, Layout, Record, access::remote, error::RequestError, state::faults::now_us,
};
use stead_model::{KeyError, Topology, cluster::Targets, faults::Fault};
use stead_network::faults::WiresState;

/// Why a timeline starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// `stead net play`.
    Request,
    /// `up` has changed the cluster. A timeline that has run before then loses no node again, because the user has not
    /// asked to lose its disks twice.
    Change,
}

/// Returns what faults can name in a cluster, with the engine and the backends that it really has.
pub(crate) fn targets<'a>(layout: &Layout, record: &Record, topology: &'a Topology) -> Targets<'a> {
    let mut targets = Targets::new(&record.spec, topology);
    targets.engine = Some(record.engine);
    targets.set_backends(|node| remote::machine(layout, node).ok().map(|machine| machine.backend));
    targets
}

/// Starts the timeline, in place of the one that is running.
pub(crate) async fn start(
    cluster: &Cluster,
    record: &Record,
    cause: Cause,
) -> Result<WiresState, ClusterError> {
    let layout = &cluster.layout;
    let topology = store::topology(&record.spec)?;
    let rules = record.spec.faults.clone();
    let timeline = targets(layout, record, &topology).timeline(&rules);
    let timeline = timeline.map_err(|KeyError { key, reason }| RequestError::Key { key, reason })?;
    let state_dir = cluster.host.state_dir.clone();
    let edited = store::edit(layout, move |list| {
        list.heal(|entry| entry.is_from_file);
        let began_us = now_us();
        let may_lose = cause == Cause::Request || list.played != rules;
        for (fault, timing) in timeline {
            if may_lose || !matches!(fault, Fault::Lose { .. }) {
                list.add(fault, timing.after(began_us), true);
            }
        }
        list.played.clone_from(&rules);
        list.timeline = rules;
        list.state_dir = Some(state_dir);
    })
    .await?;
    store::wake_supervisor(layout);
    Ok(edited.wires)
}
