//! Converts a fault of a pod's traffic into the request that every node gets, and keeps partitions of pods current.

use super::{request::request, store};
use crate::{
    ClusterError, Layout,
    access::remote,
    error::FaultProblem,
    state::faults::{Entry, FaultList, Seen, Stage, now_us, stopping_fault},
};
use futures_util::future::join_all;
use std::{collections::BTreeSet, time::Duration};
use stead_core::NodeName;
use stead_spec::{
    agent::{FaultOutcome, FaultRequest, PodRule, TrafficEffect},
    faults::{Fault, PodEffect, Process},
};
use tokio::time::timeout;

/// A refresh must not keep other faults waiting.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Faults that set the same property of a pod get the same name, so that one replaces the other on the node.
fn name(pod: &Process, effect: &PodEffect) -> String {
    format!("{pod}: {}", effect.setting())
}

fn removal(name: String) -> FaultRequest {
    FaultRequest::PodTraffic { name, rules: Vec::new() }
}

pub(crate) fn undo_request(pod: &Process, effect: &PodEffect) -> FaultRequest {
    removal(name(pod, effect))
}

pub(crate) async fn inject_request(
    layout: &Layout,
    pod: &Process,
    effect: &PodEffect,
) -> Result<FaultRequest, ClusterError> {
    let rule = |effect| PodRule { pod: pod.clone(), effect, peer_masqueraded_as: Vec::new() };
    let drop_peer = |pod: &Process, peer: FaultOutcome| PodRule {
        pod: pod.clone(),
        effect: TrafficEffect::DropAddresses(peer.addresses),
        peer_masqueraded_as: peer.masqueraded_as,
    };
    let rules = match effect {
        PodEffect::Impair(faults) => vec![rule(TrafficEffect::Impair(*faults))],
        PodEffect::DropApiServer => vec![rule(TrafficEffect::DropApiServer)],
        // A pod that calls its peer through a Service never sees the peer's address, so both pods must drop.
        PodEffect::DropPeer(peer) => vec![
            drop_peer(pod, pod_addresses(layout, peer).await?),
            drop_peer(peer, pod_addresses(layout, pod).await?),
        ],
    };
    Ok(FaultRequest::PodTraffic { name: name(pod, effect), rules })
}

/// Returns the name on the nodes, if the fault is a partition of two pods.
fn partition_name(fault: &Fault) -> Option<String> {
    match fault {
        Fault::PodTraffic { pod, effect: effect @ PodEffect::DropPeer(_) } => Some(name(pod, effect)),
        _ => None,
    }
}

/// Undoes a partition on the nodes that have neither pod. [`refresh`] repeats this for those that do not answer.
pub(crate) async fn undo_elsewhere(layout: &Layout, entry: &Entry) {
    let Some(message) = partition_name(&entry.fault).map(removal) else { return };
    let is_holder = |node| entry.applied.as_ref().is_some_and(|applied| applied.boots.contains_key(node));
    let nodes = responsive_nodes(layout).unwrap_or_default();
    let others = nodes.iter().filter(|node| !is_holder(node));
    let _ =
        timeout(REFRESH_TIMEOUT, join_all(others.map(|node| request(layout, node, &message, None)))).await;
}

/// Records that every node may get rules, if the fault is a partition of two pods. Call this before injecting it.
pub(super) fn record_recipients(layout: &Layout, list: &mut FaultList, fault: &Fault) {
    if let Some(name) = partition_name(fault) {
        list.separated.insert(name, layout.existing_nodes().unwrap_or_default());
    }
}

pub fn need_refresh(layout: &Layout) -> bool {
    let list = store::read(layout);
    !list.separated.is_empty() || list.entries.iter().any(|entry| partition_name(&entry.fault).is_some())
}

/// Sends the current addresses of separated pods, because a pod gets a new one when it is recreated. Removes the rules of
/// partitions that have ended, as one does without an undo when a pod's node boots. The caller must have the controller,
/// so that no fault is injected or undone meanwhile.
pub async fn refresh(layout: &Layout) -> Result<(), ClusterError> {
    let FaultList { entries, mut separated, .. } = store::read(layout);
    let mut current = BTreeSet::new();
    for entry in entries {
        let (Some(name), Some(applied)) = (partition_name(&entry.fault), &entry.applied) else { continue };
        if entry.has_ended(|node| Seen::read(layout, node)) {
            continue;
        }
        // A node that has joined since the injection gets the rules too.
        separated.insert(name.clone(), layout.existing_nodes().unwrap_or_default());
        current.insert(name);
        if applied.stage == Stage::InEffect && entry.wanted(now_us()) == Some(applied.start_us) {
            let _ = timeout(REFRESH_TIMEOUT, resend(layout, &entry.fault)).await;
        }
    }
    for (name, nodes) in separated.iter_mut().filter(|(name, _)| !current.contains(*name)) {
        let removed = join_all(nodes.iter().map(|node| remove(layout, node, name))).await;
        *nodes = nodes.drain(..).zip(removed).filter(|(_, done)| !done).map(|(node, _)| node).collect();
    }
    separated.retain(|_, nodes| !nodes.is_empty());
    store::update(layout, move |list| list.separated = separated).await
}

/// While a pod is dead or a node does not answer, the previous addresses remain.
async fn resend(layout: &Layout, fault: &Fault) {
    if let Fault::PodTraffic { pod, effect } = fault
        && let Ok(message) = inject_request(layout, pod, effect).await
        && let Ok(nodes) = responsive_nodes(layout)
    {
        join_all(nodes.iter().map(|node| request(layout, node, &message, None))).await;
    }
}

/// Returns whether the node is known to have no rules of this name afterwards.
async fn remove(layout: &Layout, node: &NodeName, name: &str) -> bool {
    if Seen::read(layout, node).is_none_or(|seen| seen.pid.is_none()) {
        return true;
    }
    let message = removal(name.to_owned());
    stopping_fault(layout, node).is_none()
        && matches!(timeout(REFRESH_TIMEOUT, request(layout, node, &message, None)).await, Ok(Ok(_)))
}

fn responsive_nodes(layout: &Layout) -> Result<Vec<NodeName>, ClusterError> {
    let mut nodes = layout.existing_nodes()?;
    nodes.retain(|node| {
        remote::running_agent(layout, node).is_some() && stopping_fault(layout, node).is_none()
    });
    Ok(nodes)
}

/// Asks the nodes and not the API server, which may be down.
async fn pod_addresses(layout: &Layout, pod: &Process) -> Result<FaultOutcome, ClusterError> {
    let nodes = responsive_nodes(layout)?;
    let question = FaultRequest::PodAddresses { pod: pod.clone() };
    choose_answer(pod, join_all(nodes.iter().map(|node| request(layout, node, &question, None))).await)
}

/// Returns the answer of the node that has the pod. Fails if that node cannot keep a partition.
fn choose_answer(
    pod: &Process,
    answers: Vec<Result<FaultOutcome, ClusterError>>,
) -> Result<FaultOutcome, ClusterError> {
    let mut error = FaultProblem::NotRunning(pod.to_string()).into();
    for answer in answers {
        match answer {
            Ok(outcome) if outcome.found && !outcome.separates_pods => {
                return Err(FaultProblem::LeakyPartition(pod.to_string()).into());
            }
            Ok(outcome) if outcome.found => return Ok(outcome),
            Ok(_) => {}
            Err(failure) => error = failure,
        }
    }
    Err(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_refused_if_node_ports_would_pass_it() {
        let choose = |separates_pods| {
            let answer = FaultOutcome { found: true, separates_pods, ..FaultOutcome::default() };
            choose_answer(&Process::Pod("default/a".into()), vec![Ok(FaultOutcome::default()), Ok(answer)])
        };
        assert!(choose(true).unwrap().found);
        assert!(choose(false).unwrap_err().to_string().contains("lets NodePort traffic through"));
    }
}
