//! Syncs a member's images and instances. Incus and LXD commit their records to the database but do not sync their
//! files, so a power cut would leave the records with empty files.

use super::remote;
use crate::ClusterError;
use std::time::Duration;
use stead_agent::Client;
use stead_core::EngineKind;

/// How long a member may take to write its cached data.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Syncs the filesystems of the engine's directory and of its pools.
pub async fn sync(agent: &Client, engine: EngineKind) -> Result<(), ClusterError> {
    let Some(facts) = engine.facts() else { return Ok(()) };
    // On a namespace node, a plain `sync` would wait for all disks of the host.
    let command = ["sh", "-c", "sync -f $0 $0/storage-pools/*", facts.directory];
    match tokio::time::timeout(TIMEOUT, remote::run(agent, &command, "")).await {
        Ok(result) => result.map(drop),
        Err(_) => Err(remote::command_error(agent, &command, "timed out")),
    }
}
