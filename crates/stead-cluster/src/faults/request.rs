//! Sends a fault to a node's agent.

use super::gate::Gate;
use crate::{
    ClusterError, Layout,
    access::{bare_metal, remote},
    state::identities,
};
use std::time::Duration;
use stead_core::NodeName;
use stead_spec::agent::{FaultOutcome, FaultRequest};
use tokio::time::timeout;

/// How long a node that does not respond may delay the faults that start together with its own.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// With a gate, it connects first, and sends the request when the gate opens.
pub async fn request(
    layout: &Layout,
    node: &NodeName,
    request: &FaultRequest,
    gate: Option<Gate>,
) -> Result<FaultOutcome, ClusterError> {
    let request = &for_node(layout, node, request)?;
    let agent = remote::agent(layout, &identities::operator(layout)?, node)?;
    if let Some(gate) = gate {
        let _ = timeout(CONNECT_TIMEOUT, agent.status()).await;
        gate.pass().await;
    }
    Ok(agent.fault(request).await?)
}

/// Removes the node's own cluster from the names of pods. The node finds no pod whose name still has one.
fn for_node(layout: &Layout, node: &NodeName, request: &FaultRequest) -> Result<FaultRequest, ClusterError> {
    let mut request = request.clone();
    let mut pods = match &mut request {
        FaultRequest::Kill { process, .. }
        | FaultRequest::Restart { process, .. }
        | FaultRequest::Release { process }
        | FaultRequest::Pause { process }
        | FaultRequest::Resume { process }
        | FaultRequest::PodAddresses { pod: process } => vec![process],
        FaultRequest::PodTraffic { rules, .. } => rules.iter_mut().map(|rule| &mut rule.pod).collect(),
        _ => Vec::new(),
    };
    pods.retain(|pod| pod.cluster().is_some());
    if !pods.is_empty() {
        let spec = bare_metal::spec(layout, node)?;
        let own = spec.as_ref().and_then(|spec| spec.kubernetes_cluster()).map(NodeName::as_str);
        pods.into_iter().filter(|pod| pod.cluster() == own).for_each(|pod| *pod = pod.without_cluster());
    }
    Ok(request)
}
