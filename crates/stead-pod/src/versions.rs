//! Detects that an upgraded engine is waiting for its peers to be upgraded.
//!
//! The engine does not serve requests until all members have its version, and Kubernetes upgrades the next pod only
//! once this one is ready. To break that deadlock, this module asks peers on the old version to read the versions from
//! the cluster database.

use crate::{health::View, membership::Member};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use std::{collections::BTreeMap, net::SocketAddr, time::Duration};
use stead_agent::{Client, Event};
use stead_model::{
    EngineKind, NodeName,
    agent::{EngineState, ExecRequest},
    node::AGENT_PORT,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

/// Each query runs a process on other nodes.
const LOOK: Duration = Duration::from_secs(15);
/// A query hangs if the database has no quorum.
const ANSWER: Duration = Duration::from_secs(60);
/// Number of peers to query, lowest names first, because pod 0 is upgraded last.
const ASKED: usize = 3;
/// Prefix that marks member names in the query's tabular output.
const MARK: &str = "older:";

/// Keeps [`NodeHealth::awaits_peer_upgrade`] up to date until the engine is online.
pub(crate) async fn watch(
    Member { own, peers, kubernetes, say, .. }: Member<'_>,
    view: &watch::Sender<View>,
) {
    let mut seen = view.subscribe();
    let is_up = |view: &View| {
        view.engine
            .as_ref()
            .is_some_and(|it| matches!(it.state, EngineState::Online | EngineState::Evacuated))
    };
    let ask = async {
        loop {
            sleep(LOOK).await;
            let Some(engine) = view.borrow().engine.clone() else { continue };
            if !matches!(engine.state, EngineState::Offline | EngineState::Failed) {
                continue;
            }
            let peers = peers.borrow().clone();
            // Query concurrently, because peers that are also waiting never respond.
            let asked =
                peers.iter().map(|(peer, address)| own.beside(peer, SocketAddr::new(*address, AGENT_PORT)));
            let mut answers: FuturesUnordered<_> =
                asked.flatten().take(ASKED).map(|peer| older(peer, own.node(), engine.kind)).collect();
            let first = async {
                while let Some(older) = answers.next().await {
                    if !older.is_empty() {
                        return Some(older);
                    }
                }
                None
            };
            let found = timeout(ANSWER, first).await;
            drop(answers);
            if let Ok(Some(older)) = found {
                let text = format!(
                    "{} was upgraded and is waiting for {} to be upgraded",
                    engine.kind,
                    older.join(", ")
                );
                kubernetes.inspect(|kubernetes| kubernetes.tell("NewVersion", &text, false));
                say(text);
                view.send_modify(|view| view.awaits_versions = true);
                // Stop polling: quorum is lost for a while as the peers are upgraded.
                std::future::pending::<()>().await;
            }
        }
    };
    tokio::select! {
        () = ask => {}
        _ = seen.wait_for(is_up) => {}
    }
    view.send_modify(|view| view.awaits_versions = false);
}

/// Asks `peer` which members have an older version than `own`. Returns an empty list on failure.
async fn older(peer: Client, own: &NodeName, kind: EngineKind) -> Vec<String> {
    let sql = format!(
        "SELECT '{MARK}' || other.name AS member FROM nodes AS other, nodes AS own WHERE own.name='{own}' \
         AND (other.schema, other.api_extensions) < (own.schema, own.api_extensions)"
    );
    let program = kind.facts().map_or(&[][..], |facts| facts.sql);
    let command = program.iter().chain(&[sql.as_str()]).map(|word| (*word).to_owned()).collect();
    let request = ExecRequest { command, environment: BTreeMap::new(), cwd: None, tty: None };
    let Ok(session) = peer.exec(&request).await else { return Vec::new() };
    let (_input, mut events) = session.split();
    let mut printed = Vec::new();
    while let Ok(Some(event)) = events.next().await {
        if let Event::Stdout(bytes) = event {
            printed.extend_from_slice(&bytes);
        }
    }
    let printed = String::from_utf8_lossy(&printed);
    printed.split_whitespace().filter_map(|word| word.strip_prefix(MARK)).map(str::to_owned).collect()
}
