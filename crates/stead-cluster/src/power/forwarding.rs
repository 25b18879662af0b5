//! Waits after a node has started until the members of its cluster can use it.

use crate::{
    Host, Record,
    access::{forwarding, remote},
    plan::health,
};
use futures_util::future::join_all;
use std::time::Duration;
use stead_model::{ClusterName, agent::EngineState};

/// How long an agent may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the running Incus or LXD members can forward requests to members that have just started. Returns at
/// once if half of the members or more are down, because the database may then have no quorum.
pub async fn wait(host: &Host, cluster: &ClusterName) {
    let layout = host.layout(cluster);
    let Ok(record) = Record::require(&layout) else { return };
    if !forwarding::applies_to(record.engine) {
        return;
    }
    let running = record.members.iter().filter_map(|node| remote::running_agent(&layout, node));
    let members = running.map(|agent| async move {
        let status = tokio::time::timeout(STATUS_TIMEOUT, agent.status()).await.ok()?.ok()?;
        let is_member = !matches!(health::engine_state(&status)?, EngineState::Waiting | EngineState::Failed);
        is_member.then_some((agent, status))
    });
    let (agents, statuses): (Vec<_>, Vec<_>) = join_all(members).await.into_iter().flatten().unzip();
    if agents.len() * 2 > record.members.len() {
        forwarding::wait(&agents.iter().collect::<Vec<_>>(), &statuses, record.engine).await;
    }
}
