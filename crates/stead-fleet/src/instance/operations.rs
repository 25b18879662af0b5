//! Finds the engine operations that are running on an instance.

use stead_incus::{Client, Error, Scope, types::OperationStatus};

/// Descriptions of exec and console sessions. They end when the instance stops, so a move does not wait for them.
const SESSIONS: [&str; 2] = ["Executing command", "Showing console"];

/// Returns whether an operation other than an exec or console session is running on an instance.
pub(crate) async fn is_busy(client: &Client, project: &str, name: &str) -> Result<bool, Error> {
    Ok(!operations(client, project, name).await?.is_empty())
}

pub(crate) async fn operations(
    client: &Client,
    project: &str,
    name: &str,
) -> Result<Vec<OperationStatus>, Error> {
    let path = format!("/instances/{name}");
    let mut all = client.operations(Scope::Project(project)).await?;
    all.retain(|o| {
        // LXD 6.8 replaced `resources` with `entity_url`.
        let entity = o.metadata.get("entity_url").and_then(|url| url.as_str());
        let mut urls = o.resources.values().flatten().flatten().map(String::as_str).chain(entity);
        o.is_in_progress()
            && o.class != "token"
            && !SESSIONS.contains(&o.description.as_str())
            && urls.any(|url| url.split('?').next().is_some_and(|url| url.ends_with(&path)))
    });
    Ok(all)
}
