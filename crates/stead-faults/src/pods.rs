//! Converts a fault of a pod's traffic into the request that every node gets.

use crate::{request::request, store};
use futures_util::future::join_all;
use std::{net::IpAddr, time::Duration};
use stead_cluster::{
    ClusterError, Layout,
    access::remote,
    error::FaultProblem,
    state::faults::{Seen, Stage, now_us, stopping_fault},
};
use stead_model::{
    agent::{FaultRequest, PodRule, TrafficEffect},
    faults::{Fault, PodEffect, Process},
};
use tokio::time::timeout;

/// A refresh must not keep other faults waiting.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Faults that set the same property of a pod get the same name, so that one replaces the other on the node.
pub(crate) fn pod_request(pod: &Process, effect: &PodEffect, rules: Vec<PodRule>) -> FaultRequest {
    FaultRequest::PodTraffic { name: format!("{pod}: {}", effect.setting()), rules }
}

pub(crate) async fn pod_rules(
    layout: &Layout,
    pod: &Process,
    effect: &PodEffect,
) -> Result<Vec<PodRule>, ClusterError> {
    let rule = |pod: &Process, effect| PodRule { pod: pod.clone(), effect };
    Ok(match effect {
        PodEffect::Impair(faults) => vec![rule(pod, TrafficEffect::Impair(*faults))],
        PodEffect::DropApiServer => vec![rule(pod, TrafficEffect::DropApiServer)],
        // A pod that calls its peer through a Service never sees the peer's address, so both pods must drop.
        PodEffect::DropPeer(peer) => vec![
            rule(pod, TrafficEffect::DropAddresses(pod_addresses(layout, peer).await?)),
            rule(peer, TrafficEffect::DropAddresses(pod_addresses(layout, pod).await?)),
        ],
    })
}

pub(crate) fn separates_pods(fault: &Fault) -> bool {
    matches!(fault, Fault::PodTraffic { effect: PodEffect::DropPeer(_), .. })
}

/// Sends the current addresses of separated pods, because a pod gets a new one when it starts again. The caller must
/// have the controller, so that no fault is undone meanwhile.
pub(crate) async fn refresh_peers(layout: &Layout) {
    for entry in store::read(layout).entries {
        let Fault::PodTraffic { pod, effect: effect @ PodEffect::DropPeer(_) } = &entry.fault else {
            continue;
        };
        let Some(applied) = entry.applied.as_ref().filter(|applied| applied.stage == Stage::InEffect) else {
            continue;
        };
        if entry.wanted(now_us()) != Some(applied.start_us)
            || entry.has_ended(|node| Seen::read(layout, node))
        {
            continue;
        }
        // While a pod is dead or a node does not answer, the previous addresses remain.
        let refresh = async {
            let Ok(rules) = pod_rules(layout, pod, effect).await else { return };
            let message = pod_request(pod, effect, rules);
            // Only these nodes will be asked to undo the fault.
            join_all(applied.boots.keys().map(|node| request(layout, node, &message, None))).await;
        };
        let _ = timeout(REFRESH_TIMEOUT, refresh).await;
    }
}

/// Asks the nodes and not the API server, which may be down.
async fn pod_addresses(layout: &Layout, pod: &Process) -> Result<Vec<IpAddr>, ClusterError> {
    let mut nodes = layout.existing_nodes()?;
    nodes.retain(|node| {
        remote::running_agent(layout, node).is_some() && stopping_fault(layout, node).is_none()
    });
    let question = FaultRequest::PodAddresses { pod: pod.clone() };
    let mut error = FaultProblem::NotRunning(pod.to_string()).into();
    for answer in join_all(nodes.iter().map(|node| request(layout, node, &question, None))).await {
        match answer {
            Ok(outcome) if outcome.found => return Ok(outcome.addresses),
            Ok(_) => {}
            Err(failure) => error = failure,
        }
    }
    Err(error)
}
