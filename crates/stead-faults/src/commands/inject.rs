//! Adds faults to the list, and returns once they are in effect.

use super::{Subject, check_network, invalid};
use crate::{
    FaultState, ListedFault, listing,
    power::{Scope, settle},
};
use stead_cluster::faults::{
    controller::{Controller, Failure},
    store,
};
use stead_cluster::{
    Cluster, ClusterError, Events, Host,
    error::FaultProblem,
    state::faults::{Entry, FaultList, now_us},
};
use stead_cluster_file::{
    FaultRule,
    fault_rule::{Action, Rule},
};
use stead_core::ClusterName;
use stead_spec::faults::{Fault, PREPARATION, Timing};

/// What one call has added to the list.
#[derive(Default)]
struct Added {
    /// The time from which the faults' own times count.
    start_us: u64,
    /// Each fault, with its ID.
    faults: Vec<(u64, Fault)>,
    /// The IDs of the earlier faults that they replace.
    replaced: Vec<u64>,
}

/// Injects the faults of a rule, and returns them. A fault without an end replaces an earlier one of the same kind on the
/// same target. On a link, it is added to the earlier ones.
///
/// # Errors
/// If a fault cannot be injected, all faults of the rule are healed again.
pub async fn inject(
    host: &Host,
    name: &ClusterName,
    rule: &FaultRule,
    events: &Events,
) -> Result<Vec<ListedFault>, ClusterError> {
    let rule = rule.typed().map_err(invalid)?;
    // If one node had no matching file, the command would be refused after it had damaged the others.
    if matches!(rule.action, Action::File { .. })
        && Subject::open(host, name)?.targets().resolve(&rule).map_err(invalid)?.len() > 1
    {
        return Err(
            FaultProblem::Invalid("damage cannot be healed, so name one node at a time".to_owned()).into()
        );
    }
    Ok(inject_together(host, name, &[rule], events).await?.concat())
}

/// Like [`inject`] for several rules, whose faults start together. Returns the faults of each rule.
pub async fn inject_together(
    host: &Host,
    name: &ClusterName,
    rules: &[Rule],
    events: &Events,
) -> Result<Vec<Vec<ListedFault>>, ClusterError> {
    let subject = Subject::open(host, name)?;
    let targets = subject.targets();
    let mut new = Vec::new();
    let mut counts = Vec::new();
    for rule in rules {
        let faults = targets.resolve(rule).map_err(invalid)?;
        counts.push(faults.len());
        new.extend(faults.into_iter().map(|fault| (fault, rule.timing)));
    }
    subject.require_up(events).await?;
    new.iter().try_for_each(|(fault, timing)| subject.check_node(fault, *timing))?;

    let cluster = &subject.cluster;
    let state_dir = host.state_dir.clone();
    let needs_preparation = new.iter().filter(|(_, timing)| timing.at_us == 0).count() > 1;
    let controller = Controller::open(&cluster.layout).await?;
    let added = store::edit(&cluster.layout, move |list| {
        list.state_dir = Some(state_dir);
        let delay_us = if needs_preparation { PREPARATION.as_micros() as u64 } else { 0 };
        add(list, new, now_us() + delay_us)
    })
    .await?
    .value;

    let ids: Vec<u64> = added.faults.iter().map(|(id, _)| *id).collect();
    let mut result =
        start(cluster, controller, &ids, needs_preparation.then_some(added.start_us), events).await;
    // The earlier faults end only once their replacements are in effect. After a failure, they stay.
    let ended = if result.is_ok() { added.replaced } else { ids };
    if !ended.is_empty() {
        let healed = ended.clone();
        store::edit(&cluster.layout, move |list| list.heal(|entry| healed.contains(&entry.id))).await?;
        result = result.and(settle(cluster, None, Scope::Ids(&ended), events).await);
    }
    result?;

    let listed = listing::list(&cluster.layout);
    let mut described = added.faults.into_iter().map(|(id, fault)| {
        // A momentary fault has already left the list.
        let current = listed.iter().find(|candidate| candidate.id == id).cloned();
        current.unwrap_or_else(|| ListedFault::new(id, fault, FaultState::Done))
    });
    Ok(counts.into_iter().map(|count| described.by_ref().take(count).collect()).collect())
}

fn add(list: &mut FaultList, new: Vec<(Fault, Timing)>, start_us: u64) -> Added {
    let mut added = Added { start_us, ..Added::default() };
    for (mut fault, timing) in new {
        for old in list.entries.iter().filter(|old| is_replaceable(old, start_us)) {
            // A fault with its own times applies in addition.
            if timing != Timing::default() || !old.fault.is_same_setting(&fault) {
                continue;
            }
            if let (Fault::Link { faults, .. }, Fault::Link { faults: earlier, .. }) =
                (&mut fault, &old.fault)
            {
                *faults = earlier.with(faults);
            }
            added.replaced.push(old.id);
        }
        added.faults.push((list.add(fault.clone(), timing.after(start_us), false), fault));
    }
    added
}

fn is_replaceable(entry: &Entry, now_us: u64) -> bool {
    // A lost node must still be replaced when its fault ends.
    entry.is_standing() && entry.wanted(now_us).is_some() && !matches!(entry.fault, Fault::Lose { .. })
}

/// Puts the faults with these IDs into effect. Those that start together at `common_start_us` are prepared first.
async fn start(
    cluster: &Cluster,
    controller: Controller,
    ids: &[u64],
    common_start_us: Option<u64>,
    events: &Events,
) -> Result<(), ClusterError> {
    if let Some(start_us) = common_start_us {
        Failure::all(controller.start_together(start_us).await?)?;
    }
    settle(cluster, Some(controller), Scope::Ids(ids), events).await?;
    let mut started = listing::list(&cluster.layout).into_iter().filter(|listed| ids.contains(&listed.id));
    check_network(started.find_map(|listed| listed.error))
}
