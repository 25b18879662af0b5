//! Resets an Incus or LXD node that its cluster no longer lists, so that it can join again.
//!
//! The engine resets a member as the last step of its removal. If the member is down then, or the removal is interrupted, its
//! daemon searches for the cluster forever. A removal can outlive its command, so this can begin during any wait for a node.

use super::{Peer, engine_address, has_settled};
use crate::{ClusterError, access::database::sql, apply::kubernetes, error::chain, plan::health};
use std::time::Duration;
use stead_agent::Client;
use stead_core::EngineFacts;
use stead_spec::agent::ResetRequest;

/// Most nodes are online before the first check.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The start of the refusal by an agent of release 0.2.0.
const CANNOT_RESET: &str = "this engine cannot";

/// Does nothing unless one of `members` is online and does not list the node. The agent ignores the request if its node
/// has not joined yet.
///
/// # Errors
/// Fails if the node has data.
pub(crate) async fn reset(
    node: Peer<'_>,
    members: &[Client],
    engine: &EngineFacts,
) -> Result<(), ClusterError> {
    if is_dropped(node, members, engine).await != Some(true) {
        return Ok(());
    }
    match node.agent.reset(&ResetRequest { from_backup: false, new_keys: false }).await {
        Err(e)
            if !e.is_unreachable()
                && !kubernetes::is_unsupported(&e)
                && !chain(&e).contains(CANNOT_RESET) =>
        {
            let reason = format!(
                "it was removed from the {} cluster, and cannot join again: {}. If its disks have nothing that you need, \
                 finish its removal with `stead cluster scale`, which deletes them",
                engine.kind,
                chain(&e)
            );
            Err(ClusterError::Program { node: node.name().clone(), reason })
        }
        _ => Ok(()),
    }
}

async fn is_dropped(node: Peer<'_>, members: &[Client], engine: &EngineFacts) -> Option<bool> {
    let address = engine_address(&node.machine.spec_dir)?;
    if has_settled(&node.agent.status().await.ok()?) {
        return Some(false);
    }
    let query = format!("SELECT COUNT(*) FROM nodes WHERE address = '{address}' OR name = '{}'", node.name());
    for member in members {
        if member
            .status()
            .await
            .is_ok_and(|status| health::engine_state(&status).is_some_and(health::is_online))
        {
            return Some(sql(member, engine, &query).await.ok()?.pointer("/Results/0/rows/0/0")? == 0);
        }
    }
    None
}
