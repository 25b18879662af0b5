//! Restarts a daemon that wrongly considers itself a database voter.
//!
//! A daemon reads its role once, from its local database. That copy is stale if the member lost its vote while it was
//! stopping or starting, as happens when a whole cluster stops. The daemon then asks its own dqlite node for the leader,
//! which only voters know, and every request that lists members fails (`Gateway.LeaderAddress`). Heartbeats correct the
//! local database, so a restart is enough. Instances keep running.

use super::{Incus, STATUS_TIMEOUT, daemon};
use rustix::process::{Signal, kill_process};
use serde_json::Value;
use std::{sync::atomic::Ordering, time::Duration};
use stead_incus::{Error, requests};
use stead_model::agent::EngineState;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The engine gives up looking for the leader after five seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How many consecutive checks must agree. A single one could span an election.
const CONFIRMATIONS: u32 = 2;
/// Role 0 is a voter.
const NON_VOTERS: &str = "SELECT address FROM raft_nodes WHERE role != 0";

impl Incus {
    /// Runs forever.
    pub(super) async fn correct_stale_role(&self) {
        let mut seen = 0;
        loop {
            sleep(POLL_INTERVAL).await;
            let is_suspect = self.cached_status().state == EngineState::Offline;
            seen = if is_suspect && self.has_stale_role().await { seen + 1 } else { 0 };
            // A new daemon would start the instances that were stopped for a shutdown.
            if seen >= CONFIRMATIONS
                && !self.instances_stopped.load(Ordering::SeqCst)
                && let Ok(pid) = daemon::listener(&self.socket)
            {
                self.handle.warn("engine: restarted the daemon, because its database role was stale");
                let _ = kill_process(pid, Signal::TERM);
                seen = 0;
            }
        }
    }

    /// Returns whether this member is not a voter, and cannot find the leader although the database has one.
    async fn has_stale_role(&self) -> bool {
        let query = requests::server::sql("local", NON_VOTERS).with_timeout(STATUS_TIMEOUT);
        let Ok(result) = self.client.fetch::<Value>(&query).await else { return false };
        let rows = result.pointer("/Results/0/rows").and_then(Value::as_array).into_iter().flatten();
        let mut addresses = rows.filter_map(|row| row.get(0)?.as_str()?.parse().ok());
        let lookup = requests::cluster::member(self.node.as_str()).with_timeout(LOOKUP_TIMEOUT);
        let is_lost = |e: Error| e.to_string().contains("context deadline exceeded");
        addresses.any(|address: std::net::SocketAddr| address == self.spec.address)
            && matches!(timeout(STATUS_TIMEOUT, self.client.heartbeat_ages()).await, Ok(Ok(_)))
            && self.client.fetch::<Value>(&lookup).await.is_err_and(is_lost)
    }
}
