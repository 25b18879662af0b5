//! Waits for operations that are running on an instance. The engine's operations never time out, so every wait here has
//! its own timeout and is reported to the user.

use super::{Event, Mover, RetryReason};
use crate::operations::operations;
use std::time::Duration;
use stead_incus::{client::TRANSFER_TIMEOUT, types::OperationStatus};
use stead_os::poll::Poller;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter waits are normal and are not reported.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// Minimum timeout regardless of the stop timeout, long enough for an ordinary start or snapshot.
const MIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Descriptions of the operations that transfer an instance.
const TRANSFERS: [&str; 3] = ["Creating instance", "Live-migrating instance", "Migrating instance"];

impl Mover<'_> {
    /// Waits, for at most the stop timeout, until no operation is running on an instance.
    pub(super) async fn wait_until_idle(&self, project: &str, name: &str) -> Result<(), RetryReason> {
        self.await_operations(project, name, self.timeouts.stop.max(MIN_TIMEOUT), |_| true).await
    }

    /// Waits for a transfer that an earlier attempt of this move started. A transfer can take much longer than the stop
    /// timeout.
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
        let (poller, seconds) = (Poller::new(timeout, POLL_INTERVAL), timeout.as_secs());
        let mut reported = false;
        while let Some(running) = operations(self.client, project, name).await?.into_iter().find(counts) {
            let operation = format!("operation {} ({})", running.id, running.description);
            if !reported && poller.elapsed() > REPORT_AFTER {
                reported = true;
                (self.emit)(Event::Waiting(format!("waiting up to {seconds} s for {operation} on {name}")));
            }
            if !poller.wait().await {
                return Err(RetryReason::Occupied(format!("{operation} did not finish within {seconds} s")));
            }
        }
        Ok(())
    }
}
