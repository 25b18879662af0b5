//! Waits until Incus or LXD members can forward requests to members that have just rebooted.
//!
//! After a member has failed to reach a peer, it refuses to forward requests to that peer until the next heartbeat,
//! even if both are online.

use super::{half_open, heartbeat, remote};
use crate::{ClusterError, plan::state_disk};
use futures_util::future::join_all;
use std::time::Duration;
use stead_agent::Client;
use stead_core::{EngineKind, NodeName};
use stead_spec::agent::{EventKind, NodeStatus};
use tokio::time::timeout;

/// Maximum number of members to check. This limits the number of requests in a large cluster.
const MAX_MEMBERS: usize = 5;
/// What the engines' versions answer until a heartbeat has connected two members.
const NOT_CONNECTED: [&str; 3] =
    ["isn't ready yet", "Missing event connection", "Target cluster member is unavailable"];
/// Three heartbeats, which are ten seconds apart.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Members that are already connected answer within this time, and need no extra heartbeat.
const HEARTBEAT_DELAY: Duration = Duration::from_millis(500);
/// A member that has booted less than this before another had no connection to it before that boot.
const HEAD_START: Duration = Duration::from_secs(1);

/// Returns whether the engine's members forward requests to each other.
pub(crate) fn applies_to(engine: EngineKind) -> bool {
    state_disk::has_pools(engine)
}

/// Waits until the members behind `agents` reach those in `statuses` that have rebooted, and
/// [renews their heartbeats](heartbeat::renew) so that they stay reachable. Returns silently on timeout.
pub(crate) async fn wait(agents: &[&Client], statuses: &[NodeStatus], engine: EngineKind) {
    let Some(facts) = engine.facts().filter(|_| applies_to(engine)) else { return };
    let (Some(client), Some(first)) = (facts.client_token.first(), agents.first()) else { return };
    let booted = statuses.iter().filter(|status| Duration::from_millis(status.uptime_ms) < TIMEOUT * 2);
    let cut = await_old_connections(agents, statuses, booted.clone()).await;
    // A node that has initialised or joined the cluster since it booted has engine events in its timeline. Such a node
    // is already connected to its peers, unless they took an old connection for the new one.
    let has_rebooted = |status: &&NodeStatus| {
        cut.contains(&&status.name) || !status.timeline.iter().any(|event| event.kind == EventKind::Engine)
    };
    let rebooted: Vec<&NodeStatus> = booted.filter(has_rebooted).collect();
    let renewals = agents
        .iter()
        .filter(|agent| rebooted.iter().any(|status| status.name == *agent.node()))
        .map(|agent| heartbeat::renew(agent, facts));
    let pairs = rebooted.iter().take(MAX_MEMBERS).flat_map(|to| {
        agents
            .iter()
            .take(MAX_MEMBERS)
            .filter(move |from| *from.node() != to.name)
            .map(move |from| (from, to))
    });
    let waits = pairs.map(|(from, to)| async move {
        let path = format!("/1.0?target={}", to.name);
        let is_early = |e: ClusterError| NOT_CONNECTED.iter().any(|text| e.to_string().contains(text));
        while remote::run(from, &[client, "query", &path], "").await.is_err_and(is_early) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    let connected = heartbeat::hasten(timeout(TIMEOUT, join_all(waits)), first, engine, HEARTBEAT_DELAY);
    let _ = tokio::join!(connected, join_all(renewals));
}

/// Waits until the other members have closed their [old connections](half_open) to those that have `booted`. Returns the
/// members to which there were any.
async fn await_old_connections<'a>(
    agents: &[&Client],
    statuses: &[NodeStatus],
    booted: impl Iterator<Item = &'a NodeStatus>,
) -> Vec<&'a NodeName> {
    let agent = |status: &NodeStatus| agents.iter().find(|agent| *agent.node() == status.name);
    let pairs = booted.take(MAX_MEMBERS).flat_map(|to| {
        let is_older = move |from: &&NodeStatus| {
            Duration::from_millis(from.uptime_ms.saturating_sub(to.uptime_ms)) > HEAD_START
        };
        statuses.iter().filter(is_older).take(MAX_MEMBERS).map(move |from| (from, to))
    });
    let waits = pairs.map(|(from, to)| async move {
        let closed = half_open::await_closed(agent(from)?, agent(to)?, to);
        timeout(TIMEOUT, closed).await.unwrap_or(true).then_some(&to.name)
    });
    join_all(waits).await.into_iter().flatten().collect()
}
