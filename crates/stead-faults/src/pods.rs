//! Converts a fault of a pod's traffic into the request that every node gets.

use crate::request::request;
use futures_util::future::join_all;
use std::net::IpAddr;
use stead_cluster::{
    ClusterError, Layout, access::remote, error::FaultProblem, state::faults::stopping_fault,
};
use stead_model::{
    agent::{FaultRequest, PodRule, TrafficEffect},
    faults::{PodEffect, Process},
};

/// Faults that set the same property of a pod get the same name, so that one replaces the other on the node.
pub(crate) fn pod_request(pod: &Process, effect: &PodEffect, rules: Vec<PodRule>) -> FaultRequest {
    let name = match effect {
        PodEffect::Impair(_) => format!("{pod}: impaired"),
        PodEffect::DropApiServer | PodEffect::DropPeer(_) => format!("{pod}: {effect}"),
    };
    FaultRequest::PodTraffic { name, rules }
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
