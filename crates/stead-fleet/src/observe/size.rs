//! Measures how much data a move will copy, for instances whose size the engine does not report.
//!
//! Callers decide how to treat an unknown size. The planner estimates the cost of such a move, and a run with a
//! bandwidth limit rejects the move.

use crate::{
    instance::{disks, id_of, project_of},
    observe::Facts,
    shell::Shell,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use stead_incus::{Client, Error, Feature, requests::disks::Disk, types::Instance};
use stead_instance::{
    unit::{dataset, point},
    volume_path,
    volumes::{Volumes, has_directories},
};
use stead_placement::snapshot::InstanceId;
use tokio::sync::Mutex;

/// How many instances are measured at once. They are often on the same disk.
pub(crate) const CONCURRENCY: usize = 4;

/// The size of what a move copies, as far as it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Size {
    /// `None` if unknown.
    pub mib: Option<u64>,
    /// A lower bound.
    pub at_least_mib: u64,
}

/// Measures each instance's root disk and the volumes that move with it. Disks on shared storage are not copied and count as
/// zero.
///
/// A server that cannot measure a volume is not an error.
pub async fn measure_all(
    client: &Client,
    facts: &Facts,
    shell: &dyn Shell,
    instances: &[&Instance],
) -> Result<Sizes, Error> {
    let images = ImageSizes::default();
    let measurements = Vec::from_iter(instances.iter().map(|i| measure(client, facts, shell, &images, i)));
    let sizes: Vec<Size> = stream::iter(measurements).buffered(CONCURRENCY).try_collect().await?;
    Ok(instances.iter().map(|i| id_of(i)).zip(sizes).collect())
}

async fn measure(
    client: &Client,
    facts: &Facts,
    shell: &dyn Shell,
    images: &ImageSizes,
    instance: &Instance,
) -> Result<Size, Error> {
    let mut total = Size { mib: Some(0), at_least_mib: 0 };
    for (device, pool, limit) in disks(&instance.expanded_devices) {
        let is_root = instance.expanded_devices[device].get("path").is_some_and(|p| p == "/");
        if is_root && !facts.resources.is_shared(pool) {
            let size = measure_root(client, shell, images, pool, instance).await?;
            // Fall back to the disk's size limit, which is an upper bound.
            total = Size { mib: size.mib.or((limit > 0).then_some(limit)), ..size };
        }
    }
    for disk in facts.resources.storage().volumes_of(instance) {
        let used = of_disk(Volumes { client, shell }, &disk, true).await?.map(mib);
        let limit = facts.resources.volume_size(instance, &disk.pool, &disk.name).map(mib);
        total.mib = total.mib.zip(used.or(limit)).map(|(sum, volume)| sum + volume);
        total.at_least_mib += used.unwrap_or(0);
    }
    Ok(total)
}

/// Returns the bytes that a disk uses. The engine's figure serves for other drivers, and omits snapshots.
pub(crate) async fn of_disk(
    volumes: Volumes<'_>,
    disk: &Disk,
    with_snapshots: bool,
) -> Result<Option<u64>, Error> {
    if has_directories(&disk.driver)
        && let Ok(host) = volumes.host(&disk.member).await
        && let Ok(Some(kib)) = host.disk_usage_kib(disk, with_snapshots).await
    {
        return Ok(Some(kib << 10));
    }
    // Incus 6.0 reports the usage of a custom volume only on the member that receives the request.
    if disk.driver == "zfs"
        && let Ok(host) = volumes.host(&disk.member).await
        && let Ok(Some(bytes)) =
            host.dataset_usage(disk, &dataset(volumes.client, disk).await?, with_snapshots).await
    {
        return Ok(Some(bytes));
    }
    volume_usage(volumes.client, &disk.pool, &disk.project, (disk.volume_type(), &disk.name), &disk.member)
        .await
}

/// Measures a root disk in `pool`. Tries the volume's state first and `du` second. If neither gives a size, uses the
/// image size as a lower bound.
pub async fn measure_root(
    client: &Client,
    shell: &dyn Shell,
    images: &ImageSizes,
    pool: &str,
    instance: &Instance,
) -> Result<Size, Error> {
    let kind = if instance.kind == "virtual-machine" { "virtual-machine" } else { "container" };
    let volume = (kind, instance.name.as_str());
    let measured = match volume_usage(client, pool, project_of(instance), volume, &instance.location).await? {
        Some(bytes) => Some(mib(bytes)),
        None => du_usage(client, shell, pool, instance).await,
    };
    let at_least_mib = match measured {
        Some(mib) => mib,
        None => image_size(client, images, instance).await?,
    };
    Ok(Size { mib: measured, at_least_mib })
}

async fn volume_usage(
    client: &Client,
    pool: &str,
    project: &str,
    (kind, name): (&str, &str),
    member: &str,
) -> Result<Option<u64>, Error> {
    if !client.has(Feature::VolumeState).await? {
        return Ok(None);
    }
    match client.volume_state(pool, project, kind, name, Some(member)).await {
        Ok(state) => Ok(state.usage.map(|u| u.used).filter(|used| *used > 0)),
        // Drivers that cannot measure usage report that with various errors.
        Err(Error::Api { .. } | Error::Shape { .. }) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Runs `du` on the member. Sparse files and shared extents can make the result too large, but never too small.
async fn du_usage(client: &Client, shell: &dyn Shell, pool: &str, instance: &Instance) -> Option<u64> {
    if !shell.reaches(&instance.location) {
        return None;
    }
    let directory = crate::daemon::pools_parent(shell, &instance.location, client.dialect()).await;
    let path = volume_path(directory, pool, instance)?;
    let mut argv = ["du", "-s", "-k", path.as_str()].map(str::to_owned).to_vec();
    // Snapshots are copied too, except for recovery points.
    let copied =
        instance.snapshots.iter().flatten().filter(|snapshot| !snapshot.name.starts_with(point::PREFIX));
    argv.extend(copied.map(|snapshot| format!("{}/{}", snapshots_path(&path), snapshot.name)));
    let output = shell.run(&instance.location, &argv).await.ok().filter(|output| output.code == 0)?;
    let kib = output.stdout.lines().map(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Some(kib.sum::<Option<u64>>()?.div_ceil(1 << 10))
}

/// Returns the directory that holds the snapshots of the volume at `path`.
pub fn snapshots_path(path: &str) -> String {
    path.replacen("/containers/", "/containers-snapshots/", 1).replacen(
        "/virtual-machines/",
        "/virtual-machines-snapshots/",
        1,
    )
}

/// Returns the compressed size of an instance's base image, which is a lower bound for the size of the instance.
async fn image_size(client: &Client, images: &ImageSizes, instance: &Instance) -> Result<u64, Error> {
    let project = project_of(instance);
    let Some(fingerprint) = instance.config.get("volatile.base_image") else { return Ok(0) };
    let key = (project.to_owned(), fingerprint.clone());
    let mut images = images.lock().await;
    if let Some(known) = images.get(&key) {
        return Ok(*known);
    }
    let size = match client.image(project, fingerprint).await {
        Ok(image) => mib(image.value.size),
        // The image may have been deleted.
        Err(Error::Api { .. } | Error::Shape { .. } | Error::NoETag { .. }) => 0,
        Err(e) => return Err(e),
    };
    images.insert(key, size);
    Ok(size)
}

fn mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

/// Image sizes in MiB, keyed by project and fingerprint.
pub type ImageSizes = Mutex<BTreeMap<(String, String), u64>>;

/// Measured sizes by instance.
pub type Sizes = BTreeMap<InstanceId, Size>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_paths_match_the_engine_layout() {
        let at = |project: &str, kind: &str, name: &str| {
            let instance = Instance {
                name: name.into(),
                project: project.into(),
                kind: kind.into(),
                ..Instance::default()
            };
            volume_path("/var/lib/incus", "default", &instance)
        };
        assert_eq!(
            at("", "container", "c1").as_deref(),
            Some("/var/lib/incus/storage-pools/default/containers/c1")
        );
        assert_eq!(
            at("web", "virtual-machine", "v1").as_deref(),
            Some("/var/lib/incus/storage-pools/default/virtual-machines/web_v1")
        );
        assert_eq!(
            [at("", "container", "../x"), at("a/b", "container", "c"), at("", "container", "")],
            [None, None, None]
        );
    }
}
