//! Keeps the faults consistent while the life cycle starts, stops and rewires nodes.

use super::{
    controller::{Controller, Failure},
    network, store,
    timeline::{self, Cause},
};
use crate::{
    Cluster, ClusterError, Events, Layout, Record,
    error::{FaultProblem, chain},
    state::faults::{Applied, Boot, Entry, FaultList, Seen, Stage, now_us},
};
use std::collections::BTreeSet;
use stead_cluster_file::Topology;
use stead_core::NodeName;
use stead_machine::supervise;
use stead_spec::faults::{Fault, Process, Timing};

/// The current pauses of some nodes and the faults of their services. An operation that needs the nodes to run plans to
/// end them first.
#[derive(Debug)]
pub(crate) struct Halting(Vec<Entry>);

impl Halting {
    pub(crate) fn observe(layout: &Layout, nodes: &BTreeSet<NodeName>) -> Self {
        let mut entries = store::read(layout).entries;
        entries.retain(|entry| {
            let fault = &entry.fault;
            let halts = is_pause(entry) || matches!(fault.process(), Some(Process::Service(_)));
            let is_selected = fault.node().is_some_and(|node| nodes.contains(node));
            halts && is_selected && entry.applied.is_some() && !entry.is_momentary()
        });
        Self(entries)
    }

    /// Returns the value of [`crate::Plan::ends_faults`].
    pub(crate) fn describe(&self) -> Vec<String> {
        self.0.iter().map(|entry| entry.fault.to_string()).collect()
    }

    /// Returns the faults that will not recur, for [`reinstate`].
    pub(crate) async fn end(&self, layout: &Layout) -> Result<Vec<Entry>, ClusterError> {
        // A repair may have stopped a node since, which has ended its faults.
        let nodes = self.0.iter().filter_map(|entry| entry.fault.node().cloned()).collect();
        let Self(mut remaining) = Self::observe(layout, &nodes);
        remaining.retain(|entry| self.0.iter().any(|planned| planned.id == entry.id));
        end_halting(layout, remaining).await
    }
}

/// Saves the list if it is only derived, while the record still has the rules that it came from.
pub(crate) async fn save_list(layout: &Layout) -> Result<(), ClusterError> {
    if layout.faults().exists() || store::read(layout).entries.is_empty() {
        return Ok(());
    }
    store::record(layout, |_| ()).await
}

/// Returns whether `up` must start the cluster file's timeline, given whether it changes the cluster.
pub(crate) fn is_timeline_due(layout: &Layout, record: &Record, has_changed: bool) -> bool {
    let rules = &record.spec.faults;
    store::read(layout).timeline != *rules || (has_changed && !rules.is_empty())
}

/// Starts that timeline, in place of the one that is running.
pub(crate) async fn start_timeline(cluster: &Cluster, record: &Record) -> Result<(), ClusterError> {
    match timeline::start(cluster, record, Cause::Change).await?.error {
        Some(reason) => Err(FaultProblem::Network(reason).into()),
        None => Ok(()),
    }
}

fn is_pause(entry: &Entry) -> bool {
    matches!(entry.fault, Fault::Pause { .. })
}

async fn end_halting(layout: &Layout, mut ended: Vec<Entry>) -> Result<Vec<Entry>, ClusterError> {
    if ended.is_empty() {
        return Ok(ended);
    }
    let ids: Vec<u64> = ended.iter().map(|entry| entry.id).collect();
    let controller = Controller::open(layout).await?;
    store::update(layout, move |list| list.end_occurrences(&ids, now_us())).await?;
    let mut failures = controller.perform_due(|step| !step.injects()).await?;
    store::wake_supervisor(layout);

    // A node whose agent is unreachable must still stop, so only a pause that remains is an error.
    let list = store::read(layout);
    failures.retain(|failure| {
        list.entries.iter().any(|entry| is_pause(entry) && failure.ids.contains(&entry.id))
    });
    Failure::all(failures)?;
    // A fault that repeats returns by itself.
    ended.retain(|entry| entry.timing.every_us.is_none());
    Ok(ended)
}

/// Undoes [`Halting::end`] for an operation that was refused.
pub(crate) async fn reinstate(layout: &Layout, ended: Vec<Entry>) -> Result<(), ClusterError> {
    if ended.is_empty() {
        return Ok(());
    }
    let controller = Controller::open(layout).await?;
    store::update(layout, move |list| {
        for entry in ended {
            list.add(entry.fault, entry.timing, entry.is_from_file);
        }
    })
    .await?;
    let failures = controller.perform_due(|_| true).await?;
    store::wake_supervisor(layout);
    Failure::all(failures)
}

/// Moves the faults and the cables to the devices that carry their links, after `up` may have changed them.
pub(crate) async fn follow_links(layout: &Layout, before: Option<Record>) -> Result<(), ClusterError> {
    let has_faults = layout.faults().exists() || !store::read(layout).entries.is_empty();
    // A cable's ends must lose their carrier together even without a fault, so the supervisor needs their devices too.
    if !has_faults && !has_cables(layout) {
        return Ok(());
    }
    let old = topology_of(before);
    let new = topology_of(Record::load(layout)?);
    store::edit(layout, move |list| {
        if let Some((old, new)) = old.zip(new) {
            network::follow_renames(&old, &new, list);
        }
    })
    .await?;
    Ok(())
}

fn has_cables(layout: &Layout) -> bool {
    layout.last_network().bridges.iter().any(|bridge| bridge.addresses.is_empty())
}

fn topology_of(record: Option<Record>) -> Option<Topology> {
    store::topology(&record?.spec).ok()
}

/// Ends the faults that a boot has ended, and injects those that outlast it, before a command that has started nodes
/// returns. The network's supervisor would do the same a moment later, and retries what fails.
pub(crate) async fn follow_boots(layout: &Layout) {
    let Some(list) = FaultList::read(layout) else { return };
    if list.entries.iter().any(|entry| is_affected_by_boot(layout, entry))
        && let Ok(controller) = Controller::open(layout).await
    {
        let _ = controller.perform_due(|_| true).await;
    }
}

fn is_affected_by_boot(layout: &Layout, entry: &Entry) -> bool {
    if entry.fault.is_outage() {
        return entry.has_ended(|node| Seen::read(layout, node));
    }
    !entry.fault.is_in_network()
}

/// Lists a power cut that a command is about to cause, so that `heal` starts the nodes again.
pub(crate) async fn record_power_cut(layout: &Layout, nodes: &BTreeSet<NodeName>) {
    let running = nodes.iter().filter(|node| supervise::observe(&layout.node(node)).is_some());
    let boots: Vec<(NodeName, Boot)> =
        running.filter_map(|node| Some((node.clone(), Seen::read(layout, node)?.boot))).collect();
    let paths = layout.clone();
    let recorded = store::record(layout, move |list| {
        list.entries.retain(|entry| {
            let is_earlier_cut = entry.is_standing() && entry.fault.is_outage();
            !(is_earlier_cut && entry.has_ended(|node| Seen::read(&paths, node)))
        });
        for (node, boot) in boots {
            let fault = Fault::PowerCut { node: node.clone(), kept_percent: None };
            let id = list.add(fault, Timing::default(), false);
            if let Some(entry) = list.get_mut(id) {
                let boots = [(node, boot)].into();
                entry.applied = Some(Applied { start_us: 0, boots, stage: Stage::InEffect, error: None });
            }
        }
    });
    // A power cut must also work when the disk is full.
    let _ = recorded.await;
}

/// Ends the faults of the nodes before the cluster is taken down, and starts no node. The links keep their faults.
/// Without `is_clean`, only the faults that would slow down a kill are undone.
pub(crate) async fn end_for_shutdown(layout: &Layout, is_clean: bool, events: &Events) {
    // Every fault of a node ends with its machine in any case, so an error is only a warning.
    for error in Failure::errors_of(heal_nodes(layout, is_clean).await) {
        events.warning(format!("cannot heal a fault before the shutdown: {}", chain(&error)));
    }
}

async fn heal_nodes(layout: &Layout, is_clean: bool) -> Result<Vec<Failure>, ClusterError> {
    if store::read(layout).entries.iter().all(|entry| entry.fault.is_in_network()) {
        return Ok(Vec::new());
    }
    store::record(layout, |list| {
        // Healing an outage would start its node.
        list.entries.retain(|entry| !entry.fault.is_outage());
        list.heal(|entry| !entry.fault.is_in_network());
    })
    .await?;
    let controller = Controller::open(layout).await?;
    controller.perform_due(move |step| is_clean || step.entry.fault.slows_machine()).await
}
