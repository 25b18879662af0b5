//! Runs SQL statements on the global database of Incus or LXD.
//!
//! Statements run the engine's client through `exec`, which every agent version supports.

use super::remote;
use crate::ClusterError;
use serde_json::{Value, json};
use std::time::Duration;
use stead_agent::Client;
use stead_core::EngineFacts;

/// Query timeout. It is needed because the database never responds without quorum.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of attempts and the delay between them, for when the database is locked or electing a leader.
const RETRIES: (u32, Duration) = (10, Duration::from_millis(500));

/// Runs one statement through a member, and returns the engine's response.
pub(crate) async fn sql(member: &Client, engine: &EngineFacts, query: &str) -> Result<Value, ClusterError> {
    let body = json!({ "database": "global", "query": query }).to_string();
    let client = engine.client_token.first().copied().unwrap_or_default();
    let command = [client, "query", "--request", "POST", "--data", &body, "/internal/sql"];
    let failed = |reason: &str| remote::command_error(member, &[client, "query", "/internal/sql"], reason);
    let attempts = async {
        for _ in 1..RETRIES.0 {
            match remote::run(member, &command, "").await {
                Ok(response) => return Ok(response),
                Err(_) => tokio::time::sleep(RETRIES.1).await,
            }
        }
        remote::run(member, &command, "").await
    };
    let response = tokio::time::timeout(TIMEOUT, attempts).await.map_err(|_| failed("timed out"))??;
    serde_json::from_str(&response).map_err(|e| failed(&e.to_string()))
}
