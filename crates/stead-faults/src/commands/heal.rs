//! Ends faults, and returns once they have been undone.

use super::{Subject, check_network, invalid};
use crate::{
    ListedFault,
    power::{Scope, settle},
};
use stead_cluster::faults::store;
use stead_cluster::{
    ClusterError, Events, Host, Layout,
    error::FaultProblem,
    plan::Power,
    power,
    state::faults::{Entry, FaultList, Seen},
};
use stead_cluster_file::FaultRule;
use stead_core::ClusterName;
use stead_spec::faults::Fault;

/// The faults that [`heal`] ends.
#[derive(Debug, Clone, Copy)]
pub enum Selection<'a> {
    All,
    /// The faults of all links, and the partitions.
    Network,
    /// The faults that were set on `NODE:INTERFACE` or `NODE:NETWORK`, but not those of a cable's other end.
    LinkEnd(&'a str),
    /// The faults of the rule's target.
    Target(&'a FaultRule),
}

type Matcher = Box<dyn Fn(&Fault) -> bool + Send>;

struct Healed {
    ids: Vec<u64>,
    /// The nodes that these faults have kept powered off.
    powered_off: Vec<String>,
}

/// Ends the selected faults, including their future occurrences. Returns once the nodes that had lost their power are
/// running.
pub async fn heal(
    host: &Host,
    name: &ClusterName,
    selection: Selection<'_>,
    events: &Events,
) -> Result<(), ClusterError> {
    let subject = Subject::open(host, name)?;
    let matches = matcher(&subject, selection)?;
    let is_up = subject.ensure_supervisor(events).await?;
    let layout = subject.cluster.layout.clone();
    let edited = store::edit(&subject.cluster.layout, move |list| {
        // The faults of nodes have ended with their machines.
        if !is_up {
            list.entries.retain(|entry| entry.fault.is_in_network());
        }
        mark_healed(&layout, list, &matches)
    })
    .await?;
    let Healed { ids, powered_off } = edited.value;
    settle(&subject.cluster, None, Scope::Ids(&ids), events).await?;
    check_network(edited.wires.error)?;
    if powered_off.is_empty() {
        return Ok(());
    }
    // The nodes have started, and this waits for their services.
    power::switch(host, name, &powered_off, Power::On, events).await
}

/// Ends faults that [`super::inject`] has returned, as if their time had passed. Unlike [`heal`], this does not wait for
/// a node to boot.
pub async fn end(
    host: &Host,
    name: &ClusterName,
    faults: &[ListedFault],
    events: &Events,
) -> Result<(), ClusterError> {
    let cluster = Subject::open(host, name)?.cluster;
    let given: Vec<u64> = faults.iter().map(|fault| fault.id).collect();
    let edited = store::edit(&cluster.layout, move |list| {
        list.heal(|entry| entry.is_part_of(&given));
        ids_of(list.entries.iter().filter(|entry| entry.is_part_of(&given)))
    })
    .await?;
    settle(&cluster, None, Scope::Ids(&edited.value), events).await?;
    check_network(edited.wires.error)
}

fn matcher(subject: &Subject, selection: Selection<'_>) -> Result<Matcher, ClusterError> {
    Ok(match selection {
        Selection::All => Box::new(|_| true),
        Selection::Network => Box::new(Fault::is_in_network),
        Selection::LinkEnd(end) => {
            let wire =
                subject.topology.wire(end).map_err(|error| FaultProblem::Invalid(error.to_string()))?;
            let node = wire.node.clone();
            let network = wire.nic.network.clone();
            Box::new(move |fault: &Fault| fault.link() == Some((&node, network.as_str())))
        }
        Selection::Target(rule) => subject.targets().matcher(rule).map_err(invalid)?,
    })
}

fn mark_healed(layout: &Layout, list: &mut FaultList, matches: &Matcher) -> Healed {
    let matching = ids_of(list.entries.iter().filter(|entry| matches(&entry.fault)));
    // A trigger's fault ends with it.
    let selected = list.entries.iter().filter(|entry| entry.is_part_of(&matching));
    let outages = selected.clone().filter(|entry| keeps_node_off(layout, entry));
    let powered_off = outages.filter_map(|entry| Some(entry.fault.node()?.to_string())).collect();
    let ids = ids_of(selected);

    let had_timeline = has_timeline(list);
    list.heal(|entry| ids.contains(&entry.id));
    // The next `up` starts a timeline that has been healed completely.
    if had_timeline && !has_timeline(list) {
        list.timeline.clear();
    }
    Healed { ids, powered_off }
}

fn ids_of<'a>(entries: impl Iterator<Item = &'a Entry>) -> Vec<u64> {
    entries.map(|entry| entry.id).collect()
}

fn keeps_node_off(layout: &Layout, entry: &Entry) -> bool {
    entry.fault.is_outage() && entry.applied.is_some() && !entry.has_ended(|node| Seen::read(layout, node))
}

fn has_timeline(list: &FaultList) -> bool {
    list.entries.iter().any(|entry| entry.is_from_file && !entry.is_healed)
}
