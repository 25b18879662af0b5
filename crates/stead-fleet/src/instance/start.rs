//! Starts an instance that the engine may be starting too.

use stead_incus::{Client, Error};

/// Starts an instance. Also succeeds if the engine was first: after a restart, it starts the instances that were running.
pub async fn start(client: &Client, project: &str, name: &str, is_stateful: bool) -> Result<(), Error> {
    let Err(error) = client.start_instance(project, name, is_stateful).await else { return Ok(()) };
    match client.instance(project, name).await {
        Ok(now) if ["Starting", "Running", "Ready"].contains(&now.value.status.as_str()) => Ok(()),
        _ => Err(error),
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
