//! Observes an engine's state and applies plan steps to it. All decisions are made in `plan`.

use super::{
    disk,
    disk::{Content, Disk},
    plan::{Observed, Step},
    reset,
};
use futures_util::{StreamExt as _, future, stream::FuturesUnordered};
use std::{
    io::ErrorKind,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};
use stead_incus::{
    Client, Error, JoinToken, Request,
    client::OPERATION_TIMEOUT,
    requests::{networks, profiles, projects, storage},
    tls,
    types::Server,
};
use stead_init::sys::blocking::blocking;
use stead_os::poll::{Poller, backoff};

/// Timeout for a TLS handshake with a member, which normally takes milliseconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial interval for detecting a new filesystem on the storage disk. It is short because mkfs takes only tens of
/// milliseconds. The engine looks for the by-uuid link immediately after mkfs, and then every 500 ms for 10 s.
const LINK_POLL: Duration = Duration::from_millis(3);

/// Observing the engine or applying a step failed.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Engine(#[from] Error),
    #[error("cannot {action} storage disk {device}")]
    Disk {
        action: &'static str,
        device: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot remove the leftover storage pool in {path}")]
    Leftover {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot reach any member listed in the join token ({addresses})")]
    Unreachable {
        addresses: String,
        /// The error from the last attempt.
        #[source]
        source: Option<Error>,
    },
    /// A server that is not part of the cluster responds at a member's address.
    #[error("the certificate of {address} does not match the cluster fingerprint in the join token")]
    CertificateMismatch { address: String },
}

/// Collects the state that planning needs. `device` is the storage disk and `directory` the engine's state directory.
pub async fn observe(
    client: &Client,
    server: &Server,
    device: Option<&Path>,
    directory: &Path,
) -> Result<Observed, ApplyError> {
    if server.environment.server_clustered {
        return Ok(Observed { clustered: true, config: server.config.clone(), ..Observed::default() });
    }
    let (pools, all_projects) = future::try_join(client.storage_pools(), client.projects()).await?;
    let mut networks = Vec::new();
    let mut profiles = Vec::new();
    for project in &all_projects {
        let own = |feature: &str| project.name == "default" || project.is(feature);
        if own("features.networks") {
            let found = client.networks(&project.name).await?;
            networks.extend(found.into_iter().filter(|n| n.managed).map(|n| (project.name.clone(), n)));
        }
        if own("features.profiles") {
            let found = client.profiles(&project.name).await?;
            profiles.extend(found.into_iter().map(|p| (project.name.clone(), p)));
        }
    }
    let (device, owned) = (device.map(Path::to_owned), directory.to_owned());
    let names = pools.iter().map(|p| p.name.clone()).collect();
    let Storage { disk, disk_unused, leftovers } =
        blocking(move || inspect_storage(device, &owned, names)).await?;
    Ok(Observed {
        clustered: false,
        config: server.config.clone(),
        pools,
        networks,
        projects: all_projects,
        profiles,
        disk,
        disk_unused,
        leftovers,
        pools_directory: directory.join("storage-pools"),
    })
}

/// The contents of the storage disk and the engine's pool directory.
struct Storage {
    disk: Option<Disk>,
    disk_unused: bool,
    leftovers: Vec<(PathBuf, bool)>,
}

/// Probes the disk, mounting its pool if needed to check whether it was ever used. Blocks on I/O.
fn inspect_storage(
    device: Option<PathBuf>,
    directory: &Path,
    pools: Vec<String>,
) -> Result<Storage, ApplyError> {
    let leftovers = leftovers(directory, &pools);
    let mut disk_unused = false;
    let disk = match device {
        None => None,
        Some(device) => {
            let failed = |action| {
                let device = device.clone();
                move |source| ApplyError::Disk { action, device, source }
            };
            let content = disk::probe(&device).map_err(failed("read"))?;
            if matches!(content, Content::Btrfs { .. }) && pools.is_empty() {
                // A pool that the engine left mounted cannot be mounted again read-only.
                let mounted = leftovers.iter().find(|(path, _)| is_mount_point(path));
                disk_unused = match mounted {
                    Some((_, holds_files)) => !holds_files,
                    None => disk::is_unused_pool(&device, directory).map_err(failed("inspect"))?,
                };
            }
            Some(Disk { device, content })
        }
    };
    Ok(Storage { disk, disk_unused, leftovers })
}

/// Returns the directories under `storage-pools` that belong to no known pool. Each is paired with `true` if it
/// contains files or cannot be read.
fn leftovers(directory: &Path, pools: &[String]) -> Vec<(PathBuf, bool)> {
    reset::entries(&directory.join("storage-pools"))
        .into_iter()
        .filter(|path| !pools.iter().any(|p| path.ends_with(p)))
        .map(|path| {
            let holds_files = !disk::only_directories(&path).unwrap_or(false);
            (path, holds_files)
        })
        .collect()
}

fn is_mount_point(path: &Path) -> bool {
    let device = |p: &Path| std::fs::metadata(p).map(|m| m.dev()).ok();
    path.parent().is_some_and(|parent| device(path) != device(parent))
}

/// Returns the API request for a step, or `None` if the step is not a single request.
fn request(step: &Step) -> Option<Request> {
    let request = match step {
        Step::WipeDisk { .. } | Step::RemoveLeftover { .. } | Step::SetConfig { .. } => return None,
        Step::CreatePool { name, driver, config, description } => {
            storage::create_pool(name, driver, config, description)
        }
        Step::PatchPool { name, config } => storage::patch_pool(name, config),
        Step::DeletePool { name } => storage::delete_pool(name),
        Step::CreateNetwork { project, name, kind, config, description } => {
            networks::create(project, name, kind, config, description)
        }
        Step::PatchNetwork { project, name, config } => networks::patch(project, name, config),
        Step::DeleteNetwork { project, name } => networks::delete(project, name),
        Step::CreateProject { name, config, description } => projects::create(name, config, description),
        Step::PatchProject { name, config } => projects::patch(name, config),
        Step::CreateProfile { project, name, config, devices, description } => {
            profiles::create(project, name, config, devices, description)
        }
        Step::PatchProfile { project, name, config, devices } => {
            profiles::patch(project, name, config, devices)
        }
        Step::Bootstrap { member } => stead_incus::requests::cluster::bootstrap(member),
    };
    Some(request.with_timeout(OPERATION_TIMEOUT))
}

/// Applies one step.
pub async fn apply(client: &Client, step: &Step) -> Result<(), ApplyError> {
    if let Step::RemoveLeftover { path } = step {
        let owned = path.clone();
        let removed = blocking(move || reset::remove_pool(&owned)).await;
        return removed.map_err(|source| ApplyError::Leftover { path: path.clone(), source });
    }
    if let Step::WipeDisk { device } = step {
        let wipe = || {
            let device = device.clone();
            blocking(move || disk::wipe(&device))
        };
        let poller = Poller::new(disk::UNMOUNT_TIMEOUT, disk::UNMOUNT_POLL);
        let wiped = poller.retry(wipe, |e| e.kind() == ErrorKind::ResourceBusy).await;
        return wiped.map_err(|source| ApplyError::Disk { action: "wipe", device: device.clone(), source });
    }
    if let Step::SetConfig { config } = step {
        // Send the unchanged settings too, because Incus 6.0 drops them when it rolls back a failed change.
        return Ok(client.change_config(|_| Some(config.clone())).await?);
    }
    if let Some(request) = request(step) {
        client.run(&request, OPERATION_TIMEOUT).await?;
    }
    Ok(())
}

/// Creates the storage disk's by-uuid link as soon as it has a filesystem. Never returns; run it concurrently with the
/// step that creates the pool.
pub async fn link_when_formatted(device: &Path, dev: &Path) -> std::convert::Infallible {
    let cancelled = Arc::new(AtomicBool::new(false));
    let _when_dropped = SetOnDrop(Arc::clone(&cancelled));
    let (device, dev) = (device.to_owned(), dev.to_owned());
    blocking(move || {
        let start = Instant::now();
        while !cancelled.load(Ordering::Relaxed) {
            if let Some(uuid) = disk::btrfs_uuid(&device) {
                // Keep polling, because a wiped pool is reformatted with a new UUID.
                let _ = disk::link_by_uuid(&uuid, &device, &dev);
            }
            thread::sleep(backoff(LINK_POLL, start.elapsed()));
        }
    })
    .await;
    future::pending().await
}

/// Sets a flag when dropped.
struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Fetches the cluster certificate concurrently from all members listed in the token. Returns the address and PEM
/// certificate of the first member whose certificate matches the token's fingerprint.
pub async fn cluster_certificate(token: &JoinToken) -> Result<(String, String), ApplyError> {
    let mut fetches: FuturesUnordered<_> = token
        .addresses
        .iter()
        .map(|address| async move { (address, tls::fetch_certificate(address, HANDSHAKE_TIMEOUT).await) })
        .collect();
    let (mut mismatch, mut last) = (None, None);
    while let Some((address, result)) = fetches.next().await {
        match result {
            Ok(der) if tls::fingerprint(&der).eq_ignore_ascii_case(&token.fingerprint) => {
                return Ok((address.clone(), tls::certificate_to_pem(&der)));
            }
            Ok(_) => mismatch = Some(address.clone()),
            Err(e) => last = Some(e),
        }
    }
    Err(match mismatch {
        Some(address) => ApplyError::CertificateMismatch { address },
        None => ApplyError::Unreachable { addresses: token.addresses.join(", "), source: last },
    })
}
