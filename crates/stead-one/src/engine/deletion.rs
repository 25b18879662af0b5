//! The only requests of the driver that make the engine delete or overwrite data.
//!
//! Each [`Deletion`] contains the evidence that permits it. The callers decide when a deletion is due.

use super::{Engine, EngineError, POLL_INTERVAL, PROJECT, retry_while_busy, root_pool};
use crate::{
    disks::{DiskError, marker_of},
    ids::{InstanceName, SnapshotName},
    instance::DELETE_PROTECTION_KEY,
};
use std::{fs, time::Duration};
use stead_incus::{
    Error,
    types::{Config, Instance},
};
use stead_instance::mover::{Move, Mover};
use stead_os::{PathContext, ignore_missing, mountinfo, poll::Poller};

/// How long to retry a delete while the engine still reports the stopped instance as running.
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

/// Data to destroy, with the evidence that this loses nothing that the user wants to keep.
#[derive(Debug)]
pub enum Deletion<'a> {
    /// A stopped instance and its snapshots. The VM's files are on its disks.
    Instance(Unmounted),
    /// The source of a move, which the mover deletes once the copy is durable.
    SourceOfMove(InPool, &'a Move),
    /// The root disk's changes since a snapshot that the user named.
    ChangesSince(&'a SnapshotName),
    /// A snapshot that the user named, or that OpenNebula has discarded.
    Snapshot(&'a SnapshotName),
}

/// Evidence that an instance is on this host, and that nothing is mounted in its volume. It is valid while the VM's lock is
/// held.
#[derive(Debug)]
pub struct Unmounted {
    pool: Option<String>,
}

/// Evidence that an instance's root filesystem is stored in its pool, and is not an OpenNebula disk.
#[derive(Debug)]
pub struct InPool(());

impl Engine {
    /// # Errors
    /// Fails if the instance is on another member, has a disk mounted, or if the mount table is unreadable.
    pub fn prove_unmounted(
        &self,
        instance: &Instance,
        name: &InstanceName,
    ) -> Result<Unmounted, EngineError> {
        self.require_local(instance, name)?;
        let pool = root_pool(instance);
        if let Some(pool) = pool {
            let rootfs = self.rootfs(pool, name);
            let rootfs = fs::canonicalize(&rootfs).unwrap_or(rootfs);
            let mounts = mountinfo::read().map_err(DiskError::from)?;
            if mounts.iter().any(|mount| mount.at.starts_with(&rootfs)) {
                return Err(EngineError::StillMounted(name.clone()));
            }
        }
        Ok(Unmounted { pool: pool.map(str::to_owned) })
    }

    /// # Errors
    /// Fails if a driver deployed the instance.
    pub fn prove_in_pool(&self, instance: &Instance, name: &InstanceName) -> Result<InPool, EngineError> {
        match instance.is_opennebula_vm() {
            true => Err(EngineError::NotImported(name.clone())),
            false => Ok(InPool(())),
        }
    }

    /// Has the engine destroy data of the instance `name`.
    pub async fn destroy(&self, name: &InstanceName, deletion: Deletion<'_>) -> Result<(), EngineError> {
        let client = &self.client;
        match deletion {
            Deletion::Instance(unmounted) => self.delete_instance(name, unmounted).await?,
            Deletion::SourceOfMove(InPool(()), to) => {
                let moved = Box::pin(Mover::new(client).perform(to)).await;
                moved.map_err(|reason| EngineError::Move { name: name.clone(), reason })?;
            }
            Deletion::ChangesSince(snapshot) => {
                client.restore_snapshot(PROJECT, name.as_str(), snapshot.as_str(), false).await?;
            }
            Deletion::Snapshot(snapshot) => {
                client.delete_snapshot(PROJECT, name.as_str(), snapshot.as_str()).await?;
            }
        }
        Ok(())
    }

    /// Lifts the instance's protection, and deletes it.
    async fn delete_instance(&self, name: &InstanceName, unmounted: Unmounted) -> Result<(), EngineError> {
        // The marker is normally removed with the mount, but it outlasts a reboot of the host.
        if let Some(marker) = unmounted.pool.and_then(|pool| marker_of(&self.rootfs(&pool, name))) {
            ignore_missing(fs::remove_dir(&marker)).at("remove", &marker).map_err(DiskError::from)?;
        }
        self.patch(name, &Config::from([(DELETE_PROTECTION_KEY.to_owned(), "false".to_owned())])).await?;
        // The engine briefly reports an instance as running after it stops or fails to start.
        let still_running =
            |e: &Error| matches!(e, Error::Api { message, .. } if message.ends_with("is running"));
        let poller = Poller::new(DELETE_TIMEOUT, POLL_INTERVAL);
        loop {
            let deleted =
                retry_while_busy(async || self.client.delete_instance(PROJECT, name.as_str()).await);
            match self.with_quorum(deleted).await? {
                Err(e) if still_running(&e) && poller.wait().await => {}
                Err(e) if !e.is_not_found() => return Err(e.into()),
                _ => return Ok(()),
            }
        }
    }
}
