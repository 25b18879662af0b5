//! Waits for operations that are running on an instance. The engine's operations never time out, so every wait here has
//! its own timeout and is reported to the user.

use super::{
    Event,
    mover::{Mover, RetryReason},
};
use std::time::{Duration, Instant};
use stead_incus::{Client, Error, Scope, client::TRANSFER_TIMEOUT, types::OperationStatus};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter waits are normal and are not reported.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// Minimum timeout regardless of the stop timeout, long enough for an ordinary start or snapshot.
const MIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Descriptions of exec and console sessions. They end when the instance stops, so a move does not wait for them.
const SESSIONS: [&str; 2] = ["Executing command", "Showing console"];
/// Descriptions of the operations that transfer an instance.
const TRANSFERS: [&str; 3] = ["Creating instance", "Live-migrating instance", "Migrating instance"];

/// Returns whether an operation other than an exec or console session is running on an instance.
pub async fn is_busy(client: &Client, project: &str, name: &str) -> Result<bool, Error> {
    Ok(!operations(client, project, name).await?.is_empty())
}

async fn operations(client: &Client, project: &str, name: &str) -> Result<Vec<OperationStatus>, Error> {
    let path = format!("/instances/{name}");
    let mut all = client.operations(Scope::Project(project)).await?;
    all.retain(|o| {
        // LXD 6.8 replaced `resources` with `entity_url`.
        let entity = o.metadata.get("entity_url").and_then(|url| url.as_str());
        let mut urls = o.resources.values().flatten().flatten().map(String::as_str).chain(entity);
        o.is_at_work()
            && o.class != "token"
            && !SESSIONS.contains(&o.description.as_str())
            && urls.any(|url| url.split('?').next().is_some_and(|url| url.ends_with(&path)))
    });
    Ok(all)
}

impl<F: Fn(Event)> Mover<'_, F> {
    /// Waits, for at most the stop timeout, until no operation is running on an instance.
    pub(super) async fn wait_until_idle(&self, project: &str, name: &str) -> Result<(), RetryReason> {
        self.await_operations(project, name, self.limits.stop_timeout.max(MIN_TIMEOUT), |_| true).await
    }

    /// Waits for a transfer that an earlier attempt of this move started, which can take much longer.
    pub(super) async fn await_transfer(&self, project: &str, name: &str) -> Result<(), RetryReason> {
        self.await_operations(project, name, TRANSFER_TIMEOUT, |o| {
            TRANSFERS.contains(&o.description.as_str())
        })
        .await
    }

    async fn await_operations(
        &self,
        project: &str,
        name: &str,
        timeout: Duration,
        counts: fn(&OperationStatus) -> bool,
    ) -> Result<(), RetryReason> {
        let (start, seconds) = (Instant::now(), timeout.as_secs());
        let mut reported = false;
        while let Some(running) = operations(self.client, project, name).await?.into_iter().find(counts) {
            let operation = format!("operation {} ({})", running.id, running.description);
            if start.elapsed() > timeout {
                return Err(RetryReason::Occupied(format!("{operation} did not finish within {seconds} s")));
            }
            if !reported && start.elapsed() > REPORT_AFTER {
                reported = true;
                (self.emit)(Event::Waiting(format!("waiting up to {seconds} s for {operation} on {name}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
