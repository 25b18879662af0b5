//! The parts of `up` that only Kubernetes needs: it watches for crash loops, has a control plane apply the add-ons,
//! labels, taints and manifests, and waits until DNS and Services answer.
//!
//! Agents of older images lack the routes for this. Their nodes count as ready once they are online.

mod crash_loop;
pub mod keys;
mod readiness;

pub(crate) use crash_loop::watch as watch_crash_loops;

use crate::{ClusterError, Events, error::Unhealthy, plan::desired::DesiredNode};
use futures_util::future::join_all;
use std::time::{Duration, Instant};
use stead_agent::{Client, ClientError, Timeouts};
use stead_cluster_file::ClusterSpec;
use stead_core::NodeName;
use stead_machine::backend;
use stead_spec::{
    agent::{FailureCause, NodeSettings, ReconcileRequest},
    kubernetes::KubernetesSpec,
};
use tokio::time::sleep;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a controller may take to create a missing namespace or kind, once the cluster is ready.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before a warning says what `up` is waiting for. Warnings are also shown without a terminal.
const REPORT_AFTER: Duration = Duration::from_secs(30);
/// Timeout for a drain. The node gives up by itself, after waiting up to an hour for each pod's grace period.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// Maximum number of pods named in one warning.
const MAX_NAMED: usize = 5;

/// A Kubernetes node and a client for its agent.
pub(crate) struct Member<'a> {
    pub(crate) desired: &'a DesiredNode,
    pub(crate) spec: &'a KubernetesSpec,
    pub(crate) agent: Client,
}

impl Member<'_> {
    fn name(&self) -> &NodeName {
        &self.desired.machine.name
    }
    fn timeout(&self) -> Duration {
        backend::startup_timeouts(self.desired.machine.backend, self.desired.machine.accelerator).running
    }
}

pub fn is_unsupported(error: &ClientError) -> bool {
    matches!(error, ClientError::Status { code: 404, .. } | ClientError::Unsupported { .. })
}

/// Applies the cluster's API objects and waits until it is ready for workloads. `members` starts with a control
/// plane. Returns what was changed.
///
/// # Errors
/// Fails if an object is refused, or if the cluster does not become ready.
pub(crate) async fn finish(
    members: &[Member<'_>],
    cluster: &ClusterSpec,
    events: &Events,
) -> Result<Vec<String>, ClusterError> {
    let Some(first) = members.first() else { return Ok(Vec::new()) };
    if first.spec.enforces_network_policies() && first.spec.network_policy.is_none() {
        join_all(
            members.iter().map(|member| crate::migrate::warn_of_ignored_policies(&member.agent, events)),
        )
        .await;
    }
    let other_addresses = Some(Vec::from_iter(cluster.other_addresses()));
    let request = ReconcileRequest { other_addresses, ..request(first, members) };
    let mut applied = Vec::new();
    // The manifests may contain the network plugin, so they come first. Some of them may in turn need running pods.
    let is_complete = reconcile(first, &request, false, &mut applied, events).await?;
    readiness::wait(members, cluster, events).await?;
    if !is_complete {
        reconcile(first, &request, true, &mut applied, events).await?;
    }
    Ok(applied)
}

/// Like [`finish`], but does not wait for anything.
pub(crate) async fn reconcile_once(members: &[Member<'_>], events: &Events) -> Result<(), ClusterError> {
    let Some(first) = members.first() else { return Ok(()) };
    reconcile(first, &request(first, members), false, &mut Vec::new(), events).await.map(drop)
}

fn request(control_plane: &Member<'_>, members: &[Member<'_>]) -> ReconcileRequest {
    let settings =
        |spec: &KubernetesSpec| NodeSettings { labels: spec.labels.clone(), taints: spec.taints.clone() };
    ReconcileRequest {
        nodes: members.iter().map(|member| (member.name().clone(), settings(member.spec))).collect(),
        manifests: control_plane.spec.manifests.clone(),
        other_addresses: None,
    }
}

/// Has a control plane apply `request`, and returns whether everything is applied. Failures that can go away are
/// retried until the cluster is ready; `is_last` means that it is, and that they end in an error.
async fn reconcile(
    through: &Member<'_>,
    request: &ReconcileRequest,
    is_last: bool,
    applied: &mut Vec<String>,
    events: &Events,
) -> Result<bool, ClusterError> {
    let (began, mut has_reported) = (Instant::now(), false);
    loop {
        let report = match through.agent.reconcile(request).await {
            Err(e) if is_unsupported(&e) => {
                let has_labels = request.nodes.values().any(|node| !node.labels.is_empty());
                if has_labels || !request.manifests.is_empty() {
                    events.warning(format!(
                        "{} still runs the stead-node of an earlier release, which neither checks nor updates manifests, \
                         labels and taints; restart the node",
                        through.name()
                    ));
                }
                return Ok(true);
            }
            report => report?,
        };
        for subject in report.applied {
            if !applied.contains(&subject) {
                applied.push(subject);
            }
        }
        let Some(worst) = report.failures.iter().max_by_key(|failure| failure.cause) else { return Ok(true) };
        let timeout = match worst.cause {
            FailureCause::Refused => Duration::ZERO,
            _ if !is_last => return Ok(false),
            FailureCause::MissingDependency if !is_starting_pods(&through.agent).await => DEPENDENCY_TIMEOUT,
            _ => through.timeout(),
        };
        if began.elapsed() >= timeout {
            let cluster = through.desired.machine.cluster.clone();
            return Err(Unhealthy::NotApplied { cluster, failures: report.failures }.into());
        }
        if !has_reported && began.elapsed() > REPORT_AFTER {
            has_reported = true;
            events.warning(format!("{worst}; retrying"));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns whether any pod is pulling its images or starting. It may be an operator that installs a missing kind.
async fn is_starting_pods(agent: &Client) -> bool {
    let pods = agent.instances().await.unwrap_or_default();
    pods.iter().any(|pod| matches!(pod.state.as_str(), "ContainerCreating" | "PodInitializing"))
}

/// Warns about the data that draining `node` deletes, and returns a client whose timeout allows for the drain.
pub(crate) async fn prepare_drain(through: &Client, node: &NodeName, events: &Events) -> Client {
    let pods = through.instances().await.unwrap_or_default();
    let names: Vec<&str> = pods
        .iter()
        .filter(|pod| pod.empty_dir && pod.node == node.as_str())
        .map(|pod| pod.name.as_str())
        .collect();
    if !names.is_empty() {
        let (named, rest) = names.split_at(names.len().min(MAX_NAMED));
        let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        events.warning(format!("draining {node} deletes the emptyDir volumes of {}{more}", named.join(", ")));
    }
    through.with_timeouts(Timeouts { engine: DRAIN_TIMEOUT, ..Timeouts::default() })
}
