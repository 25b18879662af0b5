//! Detects that an upgraded engine is waiting for its peers to be upgraded.
//!
//! An upgraded engine does not serve requests until all members run its version. Kubernetes, however, upgrades the next
//! pod only once this pod is ready. To break that deadlock, this module asks peers that still run the old version to
//! read the members' versions from the cluster database.

use super::Member;
use crate::health::NodeHealth;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use std::{net::SocketAddr, time::Duration};
use stead_agent::Client;
use stead_core::{EngineKind, NodeName};
use stead_spec::{
    agent::{EngineState, ExecRequest},
    node::AGENT_PORT,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// The interval between queries. It is long because each query runs a process on other nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// Limits each query, because a query hangs if the database has no quorum.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of peers to query. The peers whose names sort first are chosen, because pod 0 is upgraded last.
const MAX_PEERS_QUERIED: usize = 3;
/// Prefix that marks member names in the query's tabular output.
const MARK: &str = "older:";

/// Keeps [`NodeHealth::awaits_peer_upgrade`] up to date until the engine is online.
pub(super) async fn watch(
    Member { own, peers, kubernetes, log, .. }: Member<'_>,
    health: &watch::Sender<NodeHealth>,
) {
    let mut seen = health.subscribe();
    let is_up = |health: &NodeHealth| {
        health
            .engine
            .as_ref()
            .is_some_and(|it| matches!(it.state, EngineState::Online | EngineState::Evacuated))
    };
    let poll = async {
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(engine) = health.borrow().engine.clone() else { continue };
            if !matches!(engine.state, EngineState::Offline | EngineState::Failed) {
                continue;
            }
            let peers = peers.borrow().clone();
            // Query concurrently, because peers that are also waiting never respond.
            let clients =
                peers.iter().map(|(peer, address)| own.for_node(peer, SocketAddr::new(*address, AGENT_PORT)));
            let mut answers: FuturesUnordered<_> = clients
                .flatten()
                .take(MAX_PEERS_QUERIED)
                .map(|peer| older_members(peer, own.node(), engine.kind))
                .collect();
            let first = async {
                while let Some(older) = answers.next().await {
                    if !older.is_empty() {
                        return Some(older);
                    }
                }
                None
            };
            let found = timeout(QUERY_TIMEOUT, first).await;
            drop(answers);
            if let Ok(Some(older)) = found {
                let text = format!(
                    "{} was upgraded and is waiting for {} to be upgraded",
                    engine.kind,
                    older.join(", ")
                );
                kubernetes.inspect(|kubernetes| kubernetes.publish_event("NewVersion", &text, false));
                log(text);
                health.send_modify(|health| health.awaits_peer_upgrade = true);
                // Stop polling: quorum is lost for a while as the peers are upgraded.
                std::future::pending::<()>().await;
            }
        }
    };
    tokio::select! {
        () = poll => {}
        _ = seen.wait_for(is_up) => {}
    }
    health.send_modify(|health| health.awaits_peer_upgrade = false);
}

/// Asks `peer` which members have an older version than `own`. Returns an empty list on failure.
async fn older_members(peer: Client, own: &NodeName, kind: EngineKind) -> Vec<String> {
    let sql = format!(
        "SELECT '{MARK}' || other.name AS member FROM nodes AS other, nodes AS own WHERE own.name='{own}' \
         AND (other.schema, other.api_extensions) < (own.schema, own.api_extensions)"
    );
    let program = kind.facts().map_or(&[][..], |facts| facts.sql);
    let request = ExecRequest::new(program.iter().chain(&[sql.as_str()]));
    let Ok(session) = peer.exec(&request).await else { return Vec::new() };
    let Ok(output) = session.collect(b"").await else { return Vec::new() };
    output.stdout.split_whitespace().filter_map(|word| word.strip_prefix(MARK)).map(str::to_owned).collect()
}
