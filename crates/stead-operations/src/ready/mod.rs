//! `stead cluster wait`: waits until a cluster's nodes and workloads are ready. It takes no lock and repairs nothing.

mod kubernetes;

use crate::status::{self, ClusterStatus, NodeLine};
use futures_util::future::try_join_all;
use std::time::Duration;
use stead_cluster::{
    ClusterError, Events, Host, Record,
    access::client_env,
    error::{Unhealthy, chain},
};
use stead_core::ClusterName;
use stead_fleet::instance::power;
use stead_os::poll::Poller;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout for one query of the workloads. Without quorum, an engine never responds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns once everything is ready. It checks at least once.
///
/// # Errors
/// After `timeout`, the error lists what is not ready.
pub async fn wait(
    host: &Host,
    cluster: &ClusterName,
    timeout: Duration,
    events: &Events,
) -> Result<(), ClusterError> {
    let poller = Poller::with_backoff(timeout, POLL_INTERVAL);
    let mut shown = None;
    loop {
        let unready = find_unready(host, cluster).await?;
        let Some(first) = unready.first() else { return Ok(()) };
        if shown.as_ref() != Some(first) {
            events.step(format!("waiting: {first}"));
            shown = Some(first.clone());
        }
        if !poller.wait().await {
            return Err(Unhealthy::TimedOut { cluster: cluster.clone(), unready }.into());
        }
    }
}

/// Describes the nodes that are not ready or, if there are none, the workloads.
async fn find_unready(host: &Host, cluster: &ClusterName) -> Result<Vec<String>, ClusterError> {
    let status = status::status(host, cluster).await?;
    let nodes = Vec::from_iter(status.nodes.iter().filter_map(node_problem));
    let record = Record::require(&host.any_layout(cluster))?.select(host.selected.as_ref())?;
    if !nodes.is_empty() || record.engine.is_none() {
        return Ok(nodes);
    }
    let query = async {
        match record.engine.has_control_planes() {
            true => {
                let clusters = record.split();
                let unready = clusters.iter().map(|cluster| kubernetes::find_unready(host, cluster, &status));
                Ok(try_join_all(unready).await?.concat())
            }
            false => unready_instances(host, &status).await,
        }
    };
    Ok(match tokio::time::timeout(QUERY_TIMEOUT, query).await {
        Ok(Ok(unready)) => unready,
        Ok(Err(e)) => vec![format!("cannot list the workloads: {}", chain(&e))],
        Err(_) => vec!["the engine does not respond".to_owned()],
    })
}

fn node_problem(node: &NodeLine) -> Option<String> {
    let NodeLine { name, phase, engine, .. } = node;
    if phase != "running" {
        Some(format!("node {name} is {phase}"))
    } else if node.agent.as_ref().is_some_and(|agent| !agent.settled()) {
        Some(format!("node {name} is starting a service"))
    } else if !["none", "online", "evacuated"].contains(&engine.state.as_str()) {
        Some(format!("{} on node {name} is {}", engine.kind, engine.state))
    } else {
        None
    }
}

async fn unready_instances(host: &Host, status: &ClusterStatus) -> Result<Vec<String>, ClusterError> {
    let instances = client_env::engine_client(host, &status.cluster).await?.instances().await;
    let instances = match instances {
        Ok(instances) => instances,
        Err(e) => return Ok(vec![format!("cannot list the instances: {}", chain(&e))]),
    };
    let is_evacuated = |member: &str| {
        status.nodes.iter().any(|node| node.name.as_str() == member && node.engine.state == "evacuated")
    };
    let unready = instances.iter().filter(|one| power::is_due(one) && !is_evacuated(&one.location));
    Ok(unready
        .map(|one| format!("instance {}/{} is {}", one.project, one.name, one.status.to_lowercase()))
        .collect())
}
