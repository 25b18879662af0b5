//! Restarts a daemon that is wrong about whether it is a database voter.
//!
//! A daemon reads its role once, from its local database. That copy is stale if the role changed while the member was
//! stopping or starting, as happens when a whole cluster stops. Finding the leader (`Gateway.LeaderAddress`) then fails:
//!
//! - A former voter asks its own dqlite node, which does not know the leader. Every request that lists members fails.
//! - A new voter asks the voters in turn. If it is the first of them, it calls itself without end, until the whole
//!   cluster is overloaded.
//!
//! Heartbeats correct the local database, so a restart is enough. Instances keep running.

use super::{Incus, STATUS_TIMEOUT, daemon};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::{collections::BTreeSet, ffi::OsStr, fs, sync::atomic::Ordering, time::Duration};
use stead_incus::{Error, requests};
use stead_init::sys::blocking::blocking;
use stead_spec::agent::EngineState;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The engine gives up looking for the leader after five seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How many consecutive checks must agree. A single one could span an election.
const CONFIRMATIONS: u32 = 2;
const LOOP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A daemon with this many connections to its own API may be in a loop. A healthy one has a few, for its database.
const LOOP_CONNECTIONS: usize = 48;
/// Role 0 is a voter.
const NON_VOTERS: &str = "SELECT address FROM raft_nodes WHERE role != 0";

impl Incus {
    /// Runs forever.
    pub(super) async fn correct_stale_role(&self) {
        tokio::join!(self.correct_former_voter(), self.correct_new_voter());
    }

    async fn correct_former_voter(&self) {
        let mut seen = 0;
        loop {
            sleep(POLL_INTERVAL).await;
            let is_suspect = self.cached_status().state == EngineState::Offline;
            seen = if is_suspect && self.has_stale_role().await { seen + 1 } else { 0 };
            if seen >= CONFIRMATIONS {
                self.restart_daemon(Signal::TERM);
                seen = 0;
            }
        }
    }

    async fn correct_new_voter(&self) {
        let mut before = BTreeSet::new();
        loop {
            sleep(LOOP_POLL_INTERVAL).await;
            let socket = self.socket.clone();
            let port = self.spec.address.port();
            let list =
                move || daemon::listener(&socket).map(|pid| own_connections(pid, port)).unwrap_or_default();
            // Each connection has two sockets on this node.
            let now =
                if tcp_sockets() >= 2 * LOOP_CONNECTIONS { blocking(list).await } else { BTreeSet::new() };
            if is_loop(&before, &now) {
                // A clean shutdown would also look for the leader.
                self.restart_daemon(Signal::KILL);
            }
            before = now;
        }
    }

    fn restart_daemon(&self, signal: Signal) {
        // A new daemon would start the instances that were stopped for a shutdown.
        if !self.instances_stopped.load(Ordering::SeqCst)
            && let Ok(pid) = daemon::listener(&self.socket)
        {
            self.handle.warn("engine: restarted the daemon, because its database role was stale");
            let _ = kill_process(pid, signal);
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

/// Counts the node's TCP sockets, which is much cheaper than listing them.
fn tcp_sockets() -> usize {
    let text = both_families("sockstat");
    let lines = text.lines().filter(|line| line.starts_with("TCP"));
    lines.filter_map(|line| line.split_whitespace().nth(2)?.parse::<usize>().ok()).sum()
}

fn both_families(table: &str) -> String {
    ["", "6"]
        .map(|family| fs::read_to_string(format!("/proc/net/{table}{family}")).unwrap_or_default())
        .concat()
}

/// Requests in the loop time out after two seconds and are replaced. Those of parallel copies stay open.
fn is_loop(before: &BTreeSet<String>, now: &BTreeSet<String>) -> bool {
    let replaced = before.difference(now).count().min(now.difference(before).count());
    before.len().min(now.len()) >= LOOP_CONNECTIONS && replaced >= LOOP_CONNECTIONS / 4
}

/// Returns the sockets with which a process has connected to `port` on its own node. Blocks on I/O.
fn own_connections(pid: Pid, port: u16) -> BTreeSet<String> {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let own: BTreeSet<_> =
        files.filter_map(|file| fs::read_link(file.path()).ok()).map(|it| it.into_os_string()).collect();
    let tables = both_families("tcp");
    stead_os::tcp_table::parse(&tables)
        .filter(|socket| socket.remote == (socket.local.ip(), port).into())
        .map(|socket| format!("socket:[{}]", socket.inode))
        .filter(|socket| own.contains(OsStr::new(socket)))
        .collect()
}
