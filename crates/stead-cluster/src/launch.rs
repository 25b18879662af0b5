//! Starts system containers from an instance image in the store, through the API of a cluster's Incus or LXD.

use crate::{
    ClusterError, Events, Host,
    access::client_env::{engine_client, engine_error},
    error::RequestError,
};
use std::time::Duration;
use stead_incus::{Client, Error, requests::instances::NewInstance};
use stead_model::{ClusterName, ImageName};
use tokio::time::{Instant, sleep};

const PROJECT: &str = "default";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for an operation that an interrupted command left running in the engine.
const BUSY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for the containers' addresses. A timeout is only a warning.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes sure that the named instances exist and run. New ones are created from the engine's image alias `image`. If
/// the alias does not exist, the store's image of that name is imported first. Existing instances are never replaced.
pub async fn launch(
    host: &Host,
    cluster: &ClusterName,
    image: &ImageName,
    names: &[String],
    events: &Events,
) -> Result<(), ClusterError> {
    let client = engine_client(host, cluster).await?;
    let mut started = Vec::new();
    for name in names {
        if !exists(client.instance(PROJECT, name).await)
            .map_err(engine_error(cluster, "list the instances"))?
        {
            import(host, cluster, &client, image, events).await?;
        }
        events.step(format!("instance {name}"));
        let is_new = retry_while_busy(async || start(&client, image, name).await).await;
        if is_new.map_err(engine_error(cluster, "start an instance"))? {
            started.push(name);
        }
    }
    let deadline = Instant::now() + ADDRESS_TIMEOUT;
    for name in started {
        let has_ipv4 = |addresses: Vec<String>| addresses.iter().any(|address| address.contains('.'));
        while !client.instance_full(PROJECT, name).await.is_ok_and(|found| has_ipv4(found.global_addresses()))
        {
            if Instant::now() > deadline {
                events.warning(format!("instance {name} has no IPv4 address yet"));
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

async fn import(
    host: &Host,
    cluster: &ClusterName,
    client: &Client,
    image: &ImageName,
    events: &Events,
) -> Result<(), ClusterError> {
    if exists(client.image_alias(PROJECT, image.as_str()).await)
        .map_err(engine_error(cluster, "list the images"))?
    {
        return Ok(());
    }
    let store = host.stores().of(image)?;
    let files = store.native_manifest(image)?.1.instance.ok_or_else(|| RequestError::Key {
        key: "--launch".to_owned(),
        reason: format!("image {image} is not an instance image"),
    })?;
    let (metadata, rootfs) = (store.blob(&files.metadata.digest), store.blob(&files.rootfs.digest));
    events.step(format!("importing image {image}"));
    let upload = async || {
        let fingerprint = client.upload_image(PROJECT, &metadata, Some(&rootfs)).await?;
        client.set_image_alias(PROJECT, image.as_str(), &fingerprint).await
    };
    retry_while_busy(upload).await.map_err(engine_error(cluster, "import an image into the engine"))
}

/// Creates an instance if necessary, and starts it. Returns `false` if it was already running.
async fn start(client: &Client, image: &ImageName, name: &str) -> Result<bool, Error> {
    let is_stateful = match client.instance(PROJECT, name).await {
        Ok(found) if found.value.status != "Stopped" && found.value.status != "Error" => return Ok(false),
        Ok(found) => found.value.stateful,
        Err(e) if e.is_not_found() => {
            client.create_instance(PROJECT, None, &NewInstance::from_image(name, image.as_str())).await?;
            false
        }
        Err(e) => return Err(e),
    };
    match client.start_instance(PROJECT, name, is_stateful).await {
        // After a restart, the engine starts the instances that were running.
        Err(e) if e.is_already_in_state() => Ok(true),
        other => other.map(|()| true),
    }
}

fn exists<T>(found: Result<T, Error>) -> Result<bool, Error> {
    match found {
        Err(e) if e.is_not_found() => Ok(false),
        other => other.map(|_| true),
    }
}

async fn retry_while_busy<T>(attempt: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        match attempt().await {
            Err(e) if (e.is_busy() || e.is_conflict()) && Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await
            }
            other => return other,
        }
    }
}
