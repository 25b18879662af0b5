//! Implements snapshots of an instance's root filesystem, using engine snapshots.
//!
//! An engine snapshot omits all other disks. A VM that can write to one is therefore neither snapshotted nor reverted.
//!
//! An engine snapshot also contains settings and devices. A revert keeps the current settings and devices, so that they
//! still match OpenNebula's records: a NIC or read-only disk that was attached since the snapshot stays attached.
//!
//! Snapshots belong to the instance. They survive reboots, but are deleted when the VM is powered off. OpenNebula
//! deletes its record of them at the same time (KEEP_SNAPSHOTS = "no"), and also when it saves the VM.

use super::{Job, ParseResult, ScriptArgs, ScriptError, local_action, no_output};
use crate::{
    document::{Vm, snapshot_names},
    engine::{Deletion, EngineError, PROJECT, root_pool, stored_document},
    ids::{SnapshotId, SnapshotName},
    instance::{STATUS_KEY, Visibility},
};
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};
use stead_core::instance::is_true;
use stead_incus::{
    Dialect,
    types::{Config, Instance},
};
use stead_os::{PathContext, mountinfo};

/// A snapshot must leave a tenth of the pool's filesystem free, or this much if that is less. No quota of OpenNebula covers
/// the pool, and the engine's database is usually on the same filesystem.
const MAX_POOL_RESERVE_BYTES: u64 = 2 << 30;

/// Parses the arguments of `snapshot_create`, which prints the new snapshot's name.
pub(super) fn create(args: &ScriptArgs<'_>) -> ParseResult {
    local_action(args.instance(0)?, args.parse(1)?, async |job, id| job.snapshot_create(id).await)
}

/// Parses the arguments of `snapshot_revert`, which takes the name that `snapshot_create` printed.
pub(super) fn revert(args: &ScriptArgs<'_>) -> ParseResult {
    local_action(args.instance(0)?, args.parse(1)?, async |job, snapshot| {
        job.snapshot_revert(&snapshot).await.map(no_output)
    })
}

/// Parses the arguments of `snapshot_delete`, which takes the name that `snapshot_create` printed.
pub(super) fn delete(args: &ScriptArgs<'_>) -> ParseResult {
    local_action(args.instance(0)?, args.parse(1)?, async |job, snapshot| {
        job.snapshot_delete(&snapshot).await.map(no_output)
    })
}

/// Returns the mount points at and under `directory`.
fn mounts_in(directory: &Path) -> Result<BTreeSet<PathBuf>, ScriptError> {
    Ok(mountinfo::read()?.into_iter().map(|mount| mount.at).filter(|at| at.starts_with(directory)).collect())
}

/// Names the disk devices, other than the root disk, that an instance can write to.
fn writable_devices(instance: &Instance) -> Vec<String> {
    let is_writable_data = |device: &Config| {
        let value = |key: &str| device.get(key).map(String::as_str);
        value("type") == Some("disk") && value("path") != Some("/") && !is_true(value("readonly"))
    };
    let devices = instance.expanded_devices.iter().filter(|(_, device)| is_writable_data(device));
    devices.map(|(name, _)| format!("the device {name}")).collect()
}

impl Job<'_, '_> {
    pub(super) async fn snapshot_create(&mut self, id: SnapshotId) -> Result<String, ScriptError> {
        let instance = self.instance().await?;
        let vm = stored_document(&instance, &self.name)?.map(|(vm, _)| vm).filter(|vm| !vm.is_imported());
        // If the guest has just powered itself off, the engine would otherwise copy the empty mount point.
        if let Some(vm) = vm.as_ref().filter(|_| instance.status == "Stopped") {
            self.remount_disks(vm, &instance)?;
        }
        if let Some(uncovered) = self.uncovered(&instance, vm.as_ref())? {
            return Err(ScriptError::PartialSnapshot { name: self.name.clone(), uncovered });
        }
        if vm.is_some() {
            self.require_pool_space(&instance)?;
        }
        let name = SnapshotName::for_id(id);
        let client = &self.engine.client;
        client
            .create_snapshot(PROJECT, self.name.as_str(), name.as_str(), false)
            .await
            .map_err(EngineError::from)?;
        Ok(name.to_string())
    }

    pub(super) async fn snapshot_revert(&mut self, snapshot: &SnapshotName) -> Result<(), ScriptError> {
        let before = self.instance().await?;
        let vm = stored_document(&before, &self.name)?.map(|(vm, _)| vm);
        let client = &self.engine.client;
        let snapshots = client.snapshots(PROJECT, self.name.as_str()).await.map_err(EngineError::from)?;
        if !snapshots.iter().any(|s| s.name == snapshot.as_str()) {
            return Err(ScriptError::NoSnapshot { name: self.name.clone(), snapshot: snapshot.clone() });
        }
        self.require_persistent(&before, "reverting to a snapshot")?;
        // Mount the disks first. After a host reboot, the engine would otherwise restore the files into the empty mount
        // point.
        if let Some(vm) = vm.as_ref().filter(|vm| !vm.is_imported()) {
            self.remount_disks(vm, &before)?;
        }
        if let Some(uncovered) = self.uncovered(&before, vm.as_ref().filter(|vm| !vm.is_imported()))? {
            return Err(ScriptError::PartialRevert { name: self.name.clone(), uncovered });
        }
        // Force-stop the instance. Its files are about to be replaced, so a clean shutdown is unnecessary.
        self.halt(&before, true).await?;
        let reverted = self.revert(&before, snapshot).await;
        let started = self.start_existing(vm.as_ref()).await;
        self.make_visible().await;
        reverted?;
        started
    }

    /// Names the writable storage that an engine snapshot omits, if any. `vm` is `None` for an imported instance.
    fn uncovered(&self, instance: &Instance, vm: Option<&Vm>) -> Result<Option<String>, ScriptError> {
        let mut names = match vm {
            Some(vm) => {
                let data = vm.disks.iter().filter(|d| vm.root != Some(d.id) && !d.is_swap() && !d.readonly);
                data.map(|disk| format!("disk {}", disk.id)).collect()
            }
            None => writable_devices(instance),
        };
        // On LXD, the guard mount hides the other partitions during a revert.
        if self.engine.client.dialect() == Dialect::Lxd && mounts_in(&self.rootfs_of(instance))?.len() > 1 {
            names.push("the other partitions of its root disk".to_owned());
        }
        Ok((!names.is_empty()).then(|| names.join(", ")))
    }

    fn rootfs_of(&self, instance: &Instance) -> PathBuf {
        self.engine.rootfs(root_pool(instance).unwrap_or("default"), &self.name)
    }

    /// Fails if a copy of the root disk's files would use up the pool's reserve.
    fn require_pool_space(&self, instance: &Instance) -> Result<(), ScriptError> {
        let space = |path: &Path| rustix::fs::statvfs(path).at("stat", path);
        let rootfs = self.rootfs_of(instance);
        let mut needed = 0;
        for mount in mounts_in(&rootfs)? {
            let disk = space(&mount)?;
            needed += disk.f_blocks.saturating_sub(disk.f_bfree) * disk.f_frsize;
        }
        let pool = space(rootfs.parent().unwrap_or(&rootfs))?;
        let reserve = (pool.f_blocks * pool.f_frsize / 10).min(MAX_POOL_RESERVE_BYTES);
        let spare = (pool.f_bavail * pool.f_frsize).saturating_sub(reserve);
        if needed > spare {
            let name = self.name.clone();
            return Err(ScriptError::PoolFull {
                name,
                needed_mib: needed.div_ceil(1 << 20),
                spare_mib: spare >> 20,
            });
        }
        Ok(())
    }

    /// Replaces a stopped instance's root filesystem with the snapshot's.
    async fn revert(&mut self, before: &Instance, snapshot: &SnapshotName) -> Result<(), ScriptError> {
        self.engine.guard_rootfs(&self.name).await?;
        let restored = self.engine.destroy(&self.name, Deletion::ChangesSince(snapshot)).await;
        // Reapply the settings from before the revert. Do so even if the restore failed, because it may already have
        // replaced them.
        let is_volatile = |key: &str| key.starts_with("volatile.");
        let changed = self
            .engine
            .change(&self.name, |config, devices| {
                // Keep the snapshot's volatile keys. They describe the restored files, in particular the ID map of
                // those files.
                config.retain(|key, _| is_volatile(key));
                let previous = before.config.iter().filter(|(key, _)| !is_volatile(key));
                config.extend(previous.map(|(key, value)| (key.clone(), value.clone())));
                config.insert(STATUS_KEY.to_owned(), Visibility::Busy.value().to_owned());
                devices.clone_from(&before.devices);
            })
            .await;
        restored?;
        changed?;
        Ok(())
    }

    /// Deletes the driver's snapshots that `document` no longer lists. OpenNebula cannot delete them, and reuses their
    /// IDs.
    pub(super) async fn delete_unlisted_snapshots(&mut self, document: &str) -> Result<(), ScriptError> {
        let listed = snapshot_names(document)?;
        let snapshots = self.engine.client.snapshots(PROJECT, self.name.as_str()).await;
        let unlisted =
            snapshots.map_err(EngineError::from)?.into_iter().filter(|s| !listed.contains(&s.name));
        for snapshot in unlisted.filter_map(|s| s.name.parse::<SnapshotName>().ok()) {
            self.log.info(format_args!("deleting snapshot {snapshot}, which OpenNebula no longer lists"));
            self.snapshot_delete(&snapshot).await?;
        }
        Ok(())
    }

    pub(super) async fn snapshot_delete(&mut self, snapshot: &SnapshotName) -> Result<(), ScriptError> {
        match self.engine.destroy(&self.name, Deletion::Snapshot(snapshot)).await {
            Err(EngineError::Request(error)) if error.is_not_found() => {
                self.log.info(format_args!("snapshot {snapshot} was already deleted"));
                Ok(())
            }
            other => Ok(other?),
        }
    }
}
