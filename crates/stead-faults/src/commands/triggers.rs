//! What a scenario needs to know about triggered faults and crash points.

use crate::ListedFault;
use std::time::Duration;
use stead_cluster::faults::{controller::Controller, request::request, store};
use stead_cluster::{ClusterError, Host, access::remote, state::faults::now_us};
use stead_core::{ClusterName, NodeName};
use stead_spec::{
    Backend,
    agent::{FaultOutcome, FaultRequest},
};

/// The moment that a triggered fault has waited for.
#[derive(Debug, Clone)]
pub struct Firing {
    pub ago: Duration,
    /// The call and its file, or `a log line`.
    pub cause: String,
    /// False if the fault ended while it was holding the call, or before the host could react.
    pub has_reacted: bool,
    /// Why the fault that should have followed is not in effect.
    pub error: Option<String>,
}

/// Ends the wait of triggered faults, but not their effects. Returns the firing of each, if its moment has come.
pub async fn stop_waiting(
    host: &Host,
    name: &ClusterName,
    faults: &[ListedFault],
) -> Result<Vec<Option<Firing>>, ClusterError> {
    let layout = host.layout(name);
    let ids: Vec<u64> = faults.iter().map(|fault| fault.id).collect();
    let controller = Controller::open(&layout).await?;
    controller.follow_triggers(&ids).await?;
    let list = store::read(&layout);
    let firing = |id: &u64| {
        let stored = list.firings.get(id)?;
        let child = list.entries.iter().find(|entry| entry.parent == Some(*id));
        Some(Firing {
            ago: Duration::from_micros(now_us().saturating_sub(stored.time_us)),
            cause: stored.cause.clone(),
            has_reacted: stored.has_reacted,
            error: child.and_then(|child| child.applied.as_ref()?.error.clone()),
        })
    };
    Ok(ids.iter().map(firing).collect())
}

/// Returns the crash points that a node's watched services have passed since the last call, and how often.
pub async fn take_crash_points(
    host: &Host,
    name: &ClusterName,
    node: &NodeName,
) -> Result<FaultOutcome, ClusterError> {
    request(&host.layout(name), node, &FaultRequest::Survey, None).await
}

/// Returns the backend that a node runs on, which decides the faults that it can have.
pub fn backend_of(host: &Host, name: &ClusterName, node: &NodeName) -> Result<Backend, ClusterError> {
    Ok(remote::machine(&host.layout(name), node)?.backend)
}
