//! Starts system containers from an instance image in the store, through the API of a cluster's Incus or LXD.

use futures_util::future::join_all;
use std::time::Duration;
use stead_cluster::{
    ClusterError, Events, Host, Record,
    access::{
        client_env::{engine_client, engine_error},
        pools, remote,
    },
    error::RequestError,
};
use stead_core::{ClusterName, Failure, FailureKind, ImageName};
use stead_incus::{Client, Error, requests::instances::NewInstance};
use stead_os::command::output_tail;
use tokio::time::{Instant, sleep};

const PROJECT: &str = "default";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for an operation that an interrupted command left running in the engine.
const BUSY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a container may take to get its address on this host's kernel.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// The same in VMs, which may be emulated.
const VM_ADDRESS_TIMEOUT: Duration = Duration::from_secs(600);
/// How often an instance may be seen stopped. It is stopped briefly while it reboots.
const MAX_STOPPED_POLLS: u32 = 25;
const MAX_CONSOLE_BYTES: u64 = 1 << 20;

/// An error from [`launch`].
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("instance {name} does not work: {problem}{console}")]
    Broken {
        cluster: ClusterName,
        name: String,
        problem: String,
        /// The end of the instance's console log with a heading, or nothing.
        console: String,
    },
}

impl Failure for LaunchError {
    fn failure_kind(&self) -> FailureKind {
        match self {
            Self::Cluster(error) => error.failure_kind(),
            Self::Broken { .. } => FailureKind::Failed,
        }
    }
    fn hint(&self) -> Option<String> {
        match self {
            Self::Cluster(error) => error.hint(),
            Self::Broken { cluster, .. } => Some(format!(
                "cluster {cluster} is still up; check the host with `stead doctor`, and look for AppArmor denials in `dmesg`"
            )),
        }
    }
}

/// Makes sure that the named instances exist and run. New ones are created from the engine's image alias `image`. If
/// the alias does not exist, the store's image of that name is imported first. Existing instances are never replaced.
///
/// # Errors
/// Fails if an instance stops again or gets no IPv4 address.
pub async fn launch(
    host: &Host,
    cluster: &ClusterName,
    image: &ImageName,
    names: &[String],
    events: &Events,
) -> Result<(), LaunchError> {
    let client = engine_client(host, cluster).await?;
    for name in names {
        if !exists(client.instance(PROJECT, name).await)
            .map_err(engine_error(cluster, "list the instances"))?
        {
            import(host, cluster, &client, image, events).await?;
        }
        events.step(format!("instance {name}"));
        let started = retry_while_busy(async || start(&client, image, name).await).await;
        started.map_err(engine_error(cluster, "start an instance"))?;
    }
    let record = Record::require(&host.layout(cluster))?;
    let nodes = record.spec.resolve();
    let in_vms = nodes.iter().any(|node| node.has_kernel(stead_machine::doctor::vm_backend()));
    let timeout = if in_vms { VM_ADDRESS_TIMEOUT } else { ADDRESS_TIMEOUT };
    for name in names {
        if let Err(problem) = wait_for_address(&client, name, timeout).await {
            let log = client.console_log(PROJECT, name, MAX_CONSOLE_BYTES).await.unwrap_or_default();
            let console = match output_tail(&log, b"") {
                tail if tail.is_empty() => tail,
                tail => format!("; last console output:\n{tail}"),
            };
            return Err(LaunchError::Broken {
                cluster: cluster.clone(),
                name: name.clone(),
                problem,
                console,
            });
        }
    }
    Ok(sync_members(host, cluster, "instances", events).await?)
}

/// Syncs the engine's files on every member. A failure causes a warning about the new files, which `what` describes.
async fn sync_members(
    host: &Host,
    cluster: &ClusterName,
    what: &str,
    events: &Events,
) -> Result<(), ClusterError> {
    let record = Record::require(&host.layout(cluster))?;
    let nodes = record.spec.resolve();
    let syncs = nodes.iter().filter(|node| node.is_member).map(async |node| {
        pools::sync(&remote::connect(host, cluster, node.name.as_str())?, record.engine).await
    });
    for error in join_all(syncs).await.into_iter().filter_map(Result::err) {
        events.warning(format!("a power cut can damage the new {what}: {}", stead_os::chain(&error)));
    }
    Ok(())
}

/// Waits for an instance's DHCP lease, which shows that its init system and its network work. Returns the problem if it
/// gets none.
async fn wait_for_address(client: &Client, name: &str, timeout: Duration) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    let mut stopped_polls = 0;
    loop {
        let problem = match client.instance_full(PROJECT, name).await {
            Ok(found) if found.global_addresses().iter().any(|address| address.contains('.')) => {
                return Ok(());
            }
            Ok(found) if is_stopped(&found.status) => {
                stopped_polls += 1;
                "it stopped after it was started".to_owned()
            }
            Ok(_) => format!("it has no IPv4 address after {} s", timeout.as_secs()),
            Err(e) => stead_os::chain(&e),
        };
        if stopped_polls > MAX_STOPPED_POLLS || Instant::now() > deadline {
            return Err(problem);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_stopped(status: &str) -> bool {
    ["Stopped", "Error"].contains(&status)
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
    retry_while_busy(upload).await.map_err(engine_error(cluster, "import an image into the engine"))?;
    // A rerun would reuse the image, so it must be durable even if no instance starts.
    sync_members(host, cluster, "image", events).await
}

/// Creates an instance if necessary, and starts it.
async fn start(client: &Client, image: &ImageName, name: &str) -> Result<(), Error> {
    let is_stateful = match client.instance(PROJECT, name).await {
        Ok(found) if !is_stopped(&found.value.status) => return Ok(()),
        Ok(found) => found.value.stateful,
        Err(e) if e.is_not_found() => {
            client.create_instance(PROJECT, None, &NewInstance::from_image(name, image.as_str())).await?;
            false
        }
        Err(e) => return Err(e),
    };
    stead_fleet::instance::start(client, PROJECT, name, is_stateful).await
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
