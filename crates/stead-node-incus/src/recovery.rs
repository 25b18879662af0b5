//! Recovers the instances in the storage disk's pool after the node has lost the engine's state.
//!
//! The engine formats a disk when it creates a pool, and cannot adopt an existing pool in a cluster. It is therefore
//! given an empty subvolume of the disk instead of the device. Once the node is a member:
//!
//! 1. the pool's source is changed to the entire filesystem, which is mounted in place of the subvolume;
//! 2. the database records that `stead up` moved to a placeholder member are moved back to this member;
//! 3. instances without a record are imported from their `backup.yaml`, as `admin recover` does.
//!
//! [`RECOVERY_DIRECTORY`] exists until recovery is complete. Every step is idempotent, and none deletes data.

use super::{Incus, IncusError, disk, engine, journal::Phase, preseed, reset, retry::retry_transient};
use rustix::mount::{UnmountFlags, unmount};
use serde_json::{Value, json};
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};
use stead_core::engine::{PARKED_SUFFIX, RECORD_TABLES, RECOVERY_DIRECTORY};
use stead_incus::{Dialect, Request, requests};
use stead_init::sys::{blocking::blocking, mounts};
use stead_os::chain;
use stead_spec::agent::EventKind;

/// Name of the pool on the storage disk, which is also its filesystem label.
const POOL: &str = "default";
/// Mount point of the pool during recovery.
const MOUNT: &str = "/run/stead/recovery";
/// The empty subvolume that the engine initially uses as its pool.
const PLACEHOLDER: &str = "/run/stead/recovery/.stead-recovery";
/// The engine's default btrfs mount options.
const MOUNT_OPTIONS: &str = "user_subvol_rm_allowed";
/// Timeout for importing the pool's instances. It is long because the engine reads every instance's `backup.yaml`.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);

/// The pool's instances could not be imported.
#[derive(Debug, thiserror::Error)]
enum ImportError {
    #[error(transparent)]
    Engine(#[from] stead_incus::Error),
    #[error("the cluster is missing {0}")]
    MissingDependencies(String),
}

impl Incus {
    fn marker(&self) -> PathBuf {
        self.directory.join(RECOVERY_DIRECTORY)
    }

    /// Returns the pool source to use while a recovery is in progress.
    pub(super) fn recovery_source(&self) -> Option<&'static Path> {
        self.marker().exists().then_some(Path::new(PLACEHOLDER))
    }

    /// Starts or resumes recovery if the storage disk has a pool with data that the engine has no record of. Call this
    /// before the daemon starts. Blocks on I/O.
    pub(super) fn prepare_recovery(&self) -> io::Result<()> {
        let Some(device) = self.device() else { return Ok(()) };
        let is_new = matches!(self.journal.read(), Phase::Fresh | Phase::Starting);
        if !self.marker().exists() {
            let is_pool =
                matches!(disk::probe(&device)?, disk::Content::Btrfs { label, .. } if label == POOL);
            let has_database = self.directory.join("database").exists();
            if !is_new || has_database || !is_pool || !self.uses_generated_pool() {
                return Ok(());
            }
            if disk::has_no_data(&device, &self.directory)? {
                return Ok(());
            }
        }
        fs::create_dir_all(MOUNT)?;
        mounts::mount_filesystem(&device.to_string_lossy(), Path::new(MOUNT), "btrfs", &[], MOUNT_OPTIONS)?;
        if !["containers", "custom", "images"].iter().all(|name| Path::new(MOUNT).join(name).is_dir()) {
            // This is not an engine's pool. Bootstrap reports the error.
            return Ok(unmount(MOUNT, UnmountFlags::empty())?);
        }
        self.handle.event(
            EventKind::Engine,
            "engine: the storage disk has a pool with data, which will be recovered",
        );
        fs::create_dir_all(self.marker())
    }

    /// Returns whether the preseed uses the pool source that Stead generates, and no pool names the storage disk
    /// directly. The engine would format a disk that is named directly.
    fn uses_generated_pool(&self) -> bool {
        let merged =
            preseed::merge(preseed::generated(&self.spec, Some(PLACEHOLDER)), self.spec.preseed.clone());
        let pools = merged["storage_pools"].as_array().map_or(&[][..], Vec::as_slice);
        let source = |pool: &Value| pool["config"]["source"].as_str().unwrap_or_default().to_owned();
        let own = self.device().and_then(|device| fs::canonicalize(device).ok());
        pools.iter().any(|pool| pool["name"] == POOL && source(pool) == PLACEHOLDER)
            && !pools.iter().any(|pool| fs::canonicalize(source(pool)).ok() == own)
    }

    /// Completes a recovery in progress, if any. The node must be an online member.
    pub(super) async fn finish_recovery(&self) -> Result<(), IncusError> {
        let Some(device) = self.recovery_source().and_then(|_| self.device()) else { return Ok(()) };
        let failed = |source| IncusError::Recovery { device: device.clone(), source };
        let uuid = disk::btrfs_uuid(&device).ok_or_else(|| failed(io::ErrorKind::InvalidData.into()))?;
        let member = self
            .get_server()
            .await
            .map_err(engine("read this member's server info"))?
            .environment
            .server_name;
        let own = format!("(SELECT id FROM nodes WHERE name='{}')", member.replace('\'', "''"));
        self.sql(&format!(
            "UPDATE storage_pools_config SET value='{uuid}' WHERE value='{PLACEHOLDER}' AND node_id={own}"
        ))
        .await?;
        let (directory, dialect, disk) = (self.directory.clone(), self.client.dialect(), device.clone());
        blocking(move || mount_pool(&disk, &directory).and_then(|()| link_instances(&directory, dialect)))
            .await
            .map_err(failed)?;
        self.reclaim_records(&own).await?;
        if let Err(e) = self.import_unknown().await {
            let reason = chain(&e);
            let admin = if dialect == Dialect::Lxd { "lxd" } else { "incus admin" };
            self.handle.warn_unmet(format!(
                "some instances in pool {POOL} are intact but not imported: {reason}; fix this, then run `{admin} recover` on this node"
            ));
        }
        let marker = self.marker();
        let cleaned = blocking(move || {
            // The placeholder subvolume holds only empty directories. `remove_pool` never deletes a file.
            let _ = reset::remove_pool(Path::new(PLACEHOLDER));
            let _ = unmount(MOUNT, UnmountFlags::DETACH);
            fs::remove_dir(marker)
        });
        cleaned.await.map_err(failed)?;
        self.handle.event(EventKind::Engine, "engine: recovered the pool on the storage disk");
        self.recovered.notify_one();
        Ok(())
    }

    /// Moves the records from the placeholder member to the member with ID `own`, then deletes the placeholder.
    async fn reclaim_records(&self, own: &str) -> Result<(), IncusError> {
        let parked = format!("name='{}{PARKED_SUFFIX}'", self.node);
        let tables = self.sql("SELECT name FROM sqlite_master WHERE type='table'").await?;
        let tables = tables.pointer("/Results/0/rows").and_then(Value::as_array).cloned().unwrap_or_default();
        // LXD 5.0 has no buckets.
        for table in RECORD_TABLES
            .iter()
            .filter(|table| **table != "storage_buckets" || tables.contains(&json!([table])))
        {
            self.sql(&format!(
                "UPDATE {table} SET node_id={own} WHERE node_id IN (SELECT id FROM nodes WHERE {parked})"
            ))
            .await?;
        }
        self.sql(&format!("DELETE FROM nodes WHERE {parked}")).await.map(drop)
    }

    /// Imports the pool's instances and volumes that have no database record.
    async fn import_unknown(&self) -> Result<(), ImportError> {
        let call = async |action: &str| {
            let pools = json!({ "pools": [{ "name": POOL, "driver": "btrfs" }] });
            let request =
                Request::post(format!("/internal/recover/{action}"), &pools).with_timeout(IMPORT_TIMEOUT);
            retry_transient(|| self.client.fetch::<Value>(&request)).await
        };
        let found = call("validate").await?;
        let list = |key: &str| found[key].as_array().map_or(&[][..], Vec::as_slice);
        let missing: Vec<&str> = list("DependencyErrors").iter().filter_map(Value::as_str).collect();
        if !missing.is_empty() {
            return Err(ImportError::MissingDependencies(missing.join(", ")));
        }
        if !list("UnknownVolumes").is_empty() {
            call("import").await?;
        }
        Ok(())
    }

    async fn sql(&self, query: &str) -> Result<Value, IncusError> {
        let request = requests::server::sql("global", query);
        retry_transient(|| self.client.fetch(&request))
            .await
            .map_err(engine("recover the pool's database records"))
    }
}

/// Mounts the entire filesystem as the engine's pool, in place of the placeholder subvolume.
fn mount_pool(device: &Path, directory: &Path) -> io::Result<()> {
    let target = directory.join("storage-pools").join(POOL);
    loop {
        match mounts::current().iter().rfind(|mount| mount.at == target) {
            Some(mount) if mount.root == Path::new("/") => return Ok(()),
            Some(_) => unmount(&target, UnmountFlags::DETACH)?,
            None => break,
        }
    }
    fs::create_dir_all(&target)?;
    mounts::mount_filesystem(&device.to_string_lossy(), &target, "btrfs", &[], MOUNT_OPTIONS)
}

/// Links each instance in the pool into the engine's state directory, like `ensureInstanceSymlink` in both engines.
fn link_instances(directory: &Path, dialect: Dialect) -> io::Result<()> {
    for kind in ["containers", "containers-snapshots", "virtual-machines", "virtual-machines-snapshots"] {
        let is_lxd_snapshot = kind == "containers-snapshots" && dialect == Dialect::Lxd;
        let links = directory.join(if is_lxd_snapshot { "snapshots" } else { kind });
        for instance in reset::entries(&directory.join("storage-pools").join(POOL).join(kind)) {
            fs::create_dir_all(&links)?;
            match std::os::unix::fs::symlink(&instance, links.join(instance.file_name().unwrap_or_default()))
            {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
                _ => {}
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_and_snapshots_get_dialect_specific_links() {
        for (dialect, snapshots) in [(Dialect::Incus, "containers-snapshots"), (Dialect::Lxd, "snapshots")] {
            let dir = tempfile::tempdir().unwrap();
            let pool = dir.path().join("storage-pools/default");
            fs::create_dir_all(pool.join("containers/shop_db")).unwrap();
            fs::create_dir_all(pool.join("containers-snapshots/shop_db/snap0")).unwrap();
            for _ in 0..2 {
                link_instances(dir.path(), dialect).unwrap();
            }
            assert_eq!(
                fs::read_link(dir.path().join("containers/shop_db")).unwrap(),
                pool.join("containers/shop_db")
            );
            assert!(dir.path().join(snapshots).join("shop_db/snap0").is_dir());
        }
    }
}
