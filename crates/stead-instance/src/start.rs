//! Starts an instance that the engine may be starting too, and observes whether it keeps running.

use std::time::Duration;
use stead_incus::{Client, Error};
use stead_os::poll::Poller;
use tokio::time::Instant;

/// The engines report a start as successful even if the instance's init exits at once. This is long enough for that.
const SETTLE_TIME: Duration = Duration::from_millis(300);
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts an instance. Also succeeds if the engine was first: after a restart, it starts the instances that were running.
pub async fn start(client: &Client, project: &str, name: &str, is_stateful: bool) -> Result<(), Error> {
    let Err(error) = client.start_instance(project, name, is_stateful).await else { return Ok(()) };
    match client.instance(project, name).await {
        Ok(now) if ["Starting", "Running", "Ready"].contains(&now.value.status.as_str()) => Ok(()),
        _ => Err(error),
    }
}

/// Like [`start`], but succeeds only after it has seen the instance run.
pub async fn start_and_observe(
    client: &Client,
    project: &str,
    name: &str,
    is_stateful: bool,
) -> Result<(), Error> {
    start(client, project, name, is_stateful).await?;
    match settled_status(client, project, name, Instant::now()).await?.as_str() {
        "Running" | "Ready" => Ok(()),
        _ => Err(Error::Refused { subject: name.to_owned(), why: "is not running after its start" }),
    }
}

/// Returns the status of an instance once it has had time to fail after its start at `started`.
pub async fn settled_status(
    client: &Client,
    project: &str,
    name: &str,
    started: Instant,
) -> Result<String, Error> {
    tokio::time::sleep_until(started + SETTLE_TIME).await;
    let poller = Poller::new(START_TIMEOUT, POLL_INTERVAL);
    loop {
        let status = client.instance(project, name).await?.value.status;
        if !["Starting", "Stopping"].contains(&status.as_str()) || !poller.wait().await {
            return Ok(status);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_incus::{Dialect, requests::instances::NewInstance};
    use stead_testkit::fake::{Fake, Fault, Usage};

    #[tokio::test]
    async fn an_error_counts_unless_the_instance_has_started() {
        let fake = Fake::cluster(Dialect::Incus, 1).start();
        let (client, web) = (fake.client(), NewInstance::from_image("web", "debian-12"));
        fake.put_instance("default", "node1", &web, false, Usage::default());

        for status in ["Stopped", "Stopping", "Error"] {
            fake.set_status("default", "web", status);
            fake.inject(Fault::Fail { operation: "web".into(), message: "no space left".into() }, 1);
            let error = start(&client, "default", "web", false).await.unwrap_err();
            assert!(error.to_string().contains("no space left"), "{status}: {error}");
        }

        fake.set_status("default", "web", "Running");
        assert!(client.start_instance("default", "web", false).await.is_err());
        start(&client, "default", "web", false).await.unwrap();
    }
}
