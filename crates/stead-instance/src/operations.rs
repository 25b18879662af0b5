//! Finds the engine operations that are running on an instance.

use std::time::Duration;
use stead_incus::{Client, Error, Scope, types::OperationStatus};
use stead_os::poll::Poller;

const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Descriptions of exec and console sessions. They end when the instance stops, so a move does not wait for them.
const SESSIONS: [&str; 2] = ["Executing command", "Showing console"];

/// Returns whether an operation other than an exec or console session is running on an instance.
pub async fn is_busy(client: &Client, project: &str, name: &str) -> Result<bool, Error> {
    Ok(!operations(client, project, name).await?.is_empty())
}

pub async fn operations(client: &Client, project: &str, name: &str) -> Result<Vec<OperationStatus>, Error> {
    let mut all = client.operations(Scope::Project(project)).await?;
    all.retain(|operation| is_work(operation) && operation.affects_instance(name));
    Ok(all)
}

/// Returns whether nothing but exec and console sessions is running in the whole cluster.
pub async fn is_cluster_idle(client: &Client) -> Result<bool, Error> {
    Ok(!client.operations(Scope::AllProjects).await?.iter().any(is_work))
}

fn is_work(operation: &OperationStatus) -> bool {
    operation.is_in_progress()
        && operation.class != "token"
        && !SESSIONS.contains(&operation.description.as_str())
}

/// Waits until no operation is running on an instance. The engine's own timeouts end a transfer from a dead member.
pub async fn await_idle(client: &Client, project: &str, name: &str) -> Result<(), Error> {
    let poller = Poller::new(IDLE_TIMEOUT, Duration::from_millis(500));
    while is_busy(client, project, name).await? {
        if !poller.wait().await {
            return Err(Error::Refused { subject: name.to_owned(), why: "is busy with another operation" });
        }
    }
    Ok(())
}
