//! Asks the nodes whether the services that ran before the faults run again.

use super::{Journal, POLL_INTERVAL, Shell};
use crate::{
    checks::availability::STEADY_US,
    history::{Stuck, StuckCause},
};
use futures_util::future::join_all;
use std::{collections::BTreeMap, time::Duration};
use stead_cluster::access::remote;
use stead_core::NodeName;
use stead_os::poll::Poller;
use stead_spec::{
    agent::{DiskOutcome, NodePhase, NodeStatus, ServiceState, ServiceStatus},
    faults::Watch,
};

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const BOOT_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The services that were ready on each node before the faults.
pub(super) struct Baseline(BTreeMap<String, Vec<String>>);

/// How the nodes differ from the baseline.
#[derive(Default)]
pub(super) struct Unsettled {
    pub stuck: Vec<Stuck>,
    pub silent_nodes: Vec<String>,
}

impl Baseline {
    /// Records a problem for a node that does not answer, or that cannot watch its services.
    pub async fn observe(shell: &Shell<'_>, journal: &Journal<'_>) -> Self {
        let nodes = all_nodes(shell);
        let statuses = statuses(shell, &nodes).await;
        let mut baseline = BTreeMap::new();
        for (node, status) in nodes.into_iter().zip(statuses) {
            match status.as_ref().map(watch_failure) {
                None => journal.problem(format!("{node} did not answer before the faults")),
                Some(Some(failure)) => journal.shortfall(format!("{node} {failure}")),
                Some(None) => {}
            }
            let services = status.into_iter().flat_map(|status| status.services);
            let ready = services.filter(|service| service.state == ServiceState::Ready);
            baseline.insert(node, ready.map(|service| service.name).collect());
        }
        Self(baseline)
    }

    pub async fn compare(&self, shell: &Shell<'_>) -> Unsettled {
        let statuses = join_all(self.0.keys().map(|node| status(shell, node))).await;
        let mut unsettled = Unsettled::default();
        for ((node, expected), status) in self.0.iter().zip(statuses) {
            let Some(status) = status else {
                unsettled.silent_nodes.push(node.clone());
                continue;
            };
            for service in status.services.iter().filter(|service| expected.contains(&service.name)) {
                if let Some(cause) = stuck_cause(service, status.uptime_ms) {
                    unsettled.stuck.push(Stuck::of_service(node, &service.name, &cause));
                }
            }
        }
        unsettled
    }
}

impl Unsettled {
    pub fn is_empty(&self) -> bool {
        self.stuck.is_empty() && self.silent_nodes.is_empty()
    }
}

pub(super) fn watch_failure(status: &NodeStatus) -> Option<&String> {
    status.unmet.iter().find(|warning| warning.starts_with(Watch::FAILURE))
}

/// Returns the nodes that have refused to mount a damaged filesystem at their boot.
pub(super) async fn without_disks(shell: &Shell<'_>, nodes: &[String]) -> Vec<String> {
    let mut diskless = Vec::new();
    for (node, status) in nodes.iter().zip(statuses(shell, nodes).await) {
        let Some(status) = status else { continue };
        let has_refused =
            status.rescue.is_some() || status.disks.iter().any(|disk| disk.outcome == DiskOutcome::Refused);
        if has_refused && !status.damaged_disks.is_empty() {
            diskless.push(node.clone());
        }
    }
    diskless
}

/// Names a service that is still starting. One that has exited before is left to the checks.
pub(super) async fn unready_service(shell: &Shell<'_>) -> Option<String> {
    let nodes = all_nodes(shell);
    for (node, status) in nodes.iter().zip(statuses(shell, &nodes).await) {
        let Some(status) = status else { continue };
        if let Some(service) = status.services.iter().find(|service| is_in_first_start(service)) {
            return Some(format!("{} on {node}", service.name));
        }
    }
    None
}

fn is_in_first_start(service: &ServiceStatus) -> bool {
    matches!(service.state, ServiceState::Waiting | ServiceState::Starting) && service.restarts == 0
}

/// Returns the nodes whose agents answer, but whose engines are not ready.
pub(super) async fn unready_engines(shell: &Shell<'_>, nodes: &[String]) -> Vec<Stuck> {
    let answers = join_all(nodes.iter().map(|node| unready_engine(shell, node))).await;
    answers.into_iter().flatten().collect()
}

async fn unready_engine(shell: &Shell<'_>, node: &str) -> Option<Stuck> {
    let agent = remote::connect(shell.host, &shell.cluster, node).ok()?;
    let readiness = agent.within(STATUS_TIMEOUT, agent.readiness()).await?.ok()?;
    let reason = readiness.unready?.reason;
    Some(Stuck { node: node.to_owned(), service: None, reason })
}

/// Waits until a node that is booting has started its services. Returns at once if it is off or paused.
pub(super) async fn await_services(shell: &Shell<'_>, node: &NodeName) {
    let poller = Poller::new(shell.experiment.scenario.timeout(), POLL_INTERVAL);
    while remote::connect(shell.host, &shell.cluster, node.as_str()).is_ok() {
        if status(shell, node.as_str()).await.is_some_and(has_started_services) || !poller.wait().await {
            return;
        }
    }
}

/// Waits until all these nodes have booted far enough to start their services, however long that takes.
pub(super) async fn await_service_starts(shell: &Shell<'_>, nodes: &[String]) {
    while !statuses(shell, nodes).await.into_iter().all(|status| status.is_some_and(has_started_services)) {
        tokio::time::sleep(BOOT_POLL_INTERVAL).await;
    }
}

/// Returns whether all these nodes answer, and a service on one of them has exited instead of becoming ready.
pub(super) async fn has_failing_service(shell: &Shell<'_>, nodes: &[NodeName]) -> bool {
    let statuses = join_all(nodes.iter().map(|node| status(shell, node.as_str()))).await;
    if statuses.iter().any(Option::is_none) {
        return false;
    }
    let mut services = statuses.iter().flatten().flat_map(|status| &status.services);
    services.any(|service| service.state != ServiceState::Done && service.last_exit.is_some())
}

fn has_started_services(status: NodeStatus) -> bool {
    match status.phase {
        NodePhase::Booting => false,
        NodePhase::Starting => status.services.iter().any(|service| service.state != ServiceState::Waiting),
        _ => true,
    }
}

pub(super) fn all_nodes(shell: &Shell<'_>) -> Vec<String> {
    shell.experiment.topology.nodes.iter().map(|node| node.name.to_string()).collect()
}

/// Asks the nodes concurrently, so that their timeouts do not add up.
async fn statuses(shell: &Shell<'_>, nodes: &[String]) -> Vec<Option<NodeStatus>> {
    join_all(nodes.iter().map(|node| status(shell, node))).await
}

pub(super) async fn status(shell: &Shell<'_>, node: &str) -> Option<NodeStatus> {
    let agent = remote::connect(shell.host, &shell.cluster, node).ok()?;
    agent.within(STATUS_TIMEOUT, agent.status()).await?.ok()
}

/// Returns why a service does not count as running.
fn stuck_cause(service: &ServiceStatus, uptime_ms: u64) -> Option<StuckCause> {
    let last_exit = service.last_exit.as_deref();
    // A service without a readiness check is ready as soon as it starts, even if it is about to fail.
    let is_steady = uptime_ms.saturating_sub(service.since_ms) >= STEADY_US / 1000;
    match (service.state, last_exit) {
        (ServiceState::Ready, _) if is_steady => None,
        (ServiceState::Done | ServiceState::Stopped, _) => None,
        // It is a job that repeats.
        (ServiceState::Ready | ServiceState::Backoff, Some("exit 0")) => None,
        // It was killed, and its restart policy keeps it down.
        (ServiceState::Failed, Some("signal 9")) => None,
        (ServiceState::Waiting, _) => Some(StuckCause::Waiting),
        (ServiceState::Starting, _) | (_, None) => {
            Some(StuckCause::NotReady { check_error: service.check_error.clone() })
        }
        (ServiceState::Ready | ServiceState::Backoff | ServiceState::Failed, Some(status)) => {
            Some(StuckCause::Exited { status: status.to_owned() })
        }
    }
}
