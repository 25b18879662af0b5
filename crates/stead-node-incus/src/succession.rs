//! Keeps a voter in the database when the leader of two members is removed.
//!
//! Two members have one voter: the engines demote the other member to a spare. Before they remove the leader, they promote
//! that member according to a list of roles that heartbeats update (`clusterNodeDelete`). LXD 5.0.2 does not promote a
//! spare, and no engine promotes a member that it still lists as a voter. The database would then never elect a leader
//! again. A stand-by is always promoted, and never demoted.

use super::{IncusError, LEADER, engine, retry::retry_transient};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use stead_incus::{Client, Dialect, Request, requests};
use stead_os::poll::poll_until;

const STAND_BY: u8 = 1;
const SPARE: u8 = 2;
const ATTEMPTS: u32 = 3;
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A row of the local table `raft_nodes`, in the order of [`raft_nodes`]' query.
#[derive(Debug, Serialize, Deserialize)]
struct RaftNode {
    id: u64,
    address: String,
    role: u8,
    name: String,
}

/// Call this on the member that stays, before `leaving` is removed.
pub(super) async fn prepare(client: &Client, leaving: &str) -> Result<(), IncusError> {
    for attempt in 0..=ATTEMPTS {
        let members = retry_transient(|| client.members()).await.map_err(engine("list members"))?;
        let (gone, staying): (Vec<_>, Vec<_>) = members.iter().partition(|m| m.server_name == leaving);
        let ([gone], [staying]) = (&gone[..], &staying[..]) else { return Ok(()) };
        if !gone.roles.iter().any(|role| role == LEADER) {
            return Ok(());
        }
        let mut nodes = raft_nodes(client).await?;
        let address = staying.url.trim_start_matches("https://");
        let Some(own) = nodes.iter_mut().find(|node| node.address == address) else { break };
        // A newer Incus may not keep a stand-by, and promotes a spare too.
        if own.role == STAND_BY || attempt > 0 && own.role == SPARE && client.dialect() == Dialect::Incus {
            return Ok(());
        }
        if attempt < ATTEMPTS {
            own.role = STAND_BY;
            let assign = Request::post("/internal/cluster/assign", &json!({ "raft_nodes": nodes }));
            // This fails while the engine changes a role itself. The next attempt sees the result.
            let _ = client.send(&assign).await;
            // The first heartbeat may have begun before the change.
            await_heartbeat(client, &staying.server_name).await;
            await_heartbeat(client, &staying.server_name).await;
        }
    }
    Err(IncusError::NoSuccessor { member: leaving.to_owned() })
}

async fn raft_nodes(client: &Client) -> Result<Vec<RaftNode>, IncusError> {
    let query = requests::server::sql("local", "SELECT id, address, role, name FROM raft_nodes");
    let response = client.fetch::<Value>(&query).await.map_err(engine("read the database roles"))?;
    let rows = response.pointer("/Results/0/rows");
    Ok(rows.and_then(|rows| Vec::deserialize(rows).ok()).unwrap_or_default())
}

async fn await_heartbeat(client: &Client, member: &str) {
    let began = Instant::now();
    let is_new = || async {
        let waited = began.elapsed();
        (Duration::from_millis(*client.heartbeat_ages().await.ok()?.get(member)?) < waited).then_some(())
    };
    poll_until(HEARTBEAT_TIMEOUT, POLL_INTERVAL, is_new).await;
}
