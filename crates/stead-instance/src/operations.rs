//! Finds the engine operations that are running on an instance.

use stead_incus::{Client, Error, Scope, types::OperationStatus};

/// Descriptions of exec and console sessions. They end when the instance stops, so a move does not wait for them.
const SESSIONS: [&str; 2] = ["Executing command", "Showing console"];

/// Returns whether an operation other than an exec or console session is running on an instance.
pub async fn is_busy(client: &Client, project: &str, name: &str) -> Result<bool, Error> {
    Ok(!operations(client, project, name).await?.is_empty())
}

pub async fn operations(client: &Client, project: &str, name: &str) -> Result<Vec<OperationStatus>, Error> {
    let mut all = client.operations(Scope::Project(project)).await?;
    all.retain(|o| {
        o.is_in_progress()
            && o.class != "token"
            && !SESSIONS.contains(&o.description.as_str())
            && o.affects_instance(name)
    });
    Ok(all)
}
