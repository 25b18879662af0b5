//! Protects instance volumes in `btrfs` and `dir` pools, through shell access to the members.
//!
//! The engines delete the source of a move without syncing the target, so a power cut can destroy both copies. An
//! interrupted move can also leave a volume behind, which may be a useless fragment or the only good copy.
//!
//! | module | purpose |
//! |---|---|
//! | `path` | names volumes, and the directories in which Stead keeps them |
//! | `host` | runs one script for each change on a member's disk |
//! | `disks` | does the same for the disks of a unit, which can also be in a ZFS pool |
//! | `contents` | finds what the engines' copies and exports would lose |
//! | `transfer` | keeps a safety copy on the source of a move until the target is synced |
//! | `metadata` | restores the hard links and ACLs that a transfer between `dir` pools drops |
//! | `leftover` | finds the volumes that no instance uses |
//! | `damage` | finds the volumes in use whose records and files do not agree |
//! | `proof` | gathers the evidence that such a volume is not needed |
//! | `removal`, `put_back` | deletes it, or makes it its instance's volume again |

mod contents;
mod damage;
mod disks;
mod error;
mod host;
mod leftover;
mod metadata;
mod path;
mod proof;
mod put_back;
mod removal;
mod snapshot_records;
mod transfer;

pub use damage::{Damage, Damaged};
pub use disks::Boot;
pub use error::VolumeError;
pub use host::Command;
pub use host::Host;
pub use leftover::{Leftover, Survey, choices};
pub use path::has_directories;
pub use path::{VolumePath, find_kept};
pub(crate) use transfer::Transfer;

use crate::{deletion::Evidence, shell::Shell, temporary::BASE_SNAPSHOT};
use stead_core::engine_names::{InstanceId, MemberName};
use stead_incus::{Client, types::Instance};

/// The drivers whose custom volumes Stead can sync and rename on a member.
pub const UNIT_DRIVERS: [&str; 3] = ["btrfs", "dir", "zfs"];

/// Access to the volumes of one cluster.
#[derive(Clone, Copy)]
pub struct Volumes<'a> {
    pub client: &'a Client,
    pub shell: &'a dyn Shell,
}

impl<'a> Volumes<'a> {
    pub async fn host(self, member: &str) -> Result<Host<'a>, VolumeError> {
        Host::connect(self.shell, MemberName::from(member), self.client.dialect()).await
    }

    /// Fails unless the shell can run a command on `member`.
    pub async fn check_shell(self, member: &str) -> Result<(), VolumeError> {
        self.host(member).await?.script("run a command", "true", &[]).await.map(drop)
    }

    /// Returns the driver of an instance's root pool, if it stores volumes as directories.
    pub async fn directory_driver(self, instance: &Instance) -> Result<Option<String>, VolumeError> {
        let pools = self.client.storage_pools().await?;
        let pool = pools.into_iter().find(|pool| instance.root_pool() == Some(&pool.name));
        Ok(pool.map(|pool| pool.driver).filter(|driver| has_directories(driver)))
    }

    /// Syncs the pool of an instance on its member, which makes the engine's renames and deletions there durable.
    pub async fn sync(self, instance: &Instance) -> Result<(), VolumeError> {
        let host = self.host(&instance.location).await?;
        match host.place_of(instance) {
            Some(place) => host.sync(&place).await,
            None => Ok(()),
        }
    }

    /// Makes the link durable through which a member finds an instance in a pool such as Ceph. The engine does not sync
    /// it after a move, and cannot start the instance without it.
    ///
    /// A directory gets its link only once it is proven complete, so this leaves directory pools alone.
    pub async fn link_block_volume(self, instance: &Instance) -> Result<(), VolumeError> {
        if !self.shell.reaches(&instance.location) || self.directory_driver(instance).await?.is_some() {
            return Ok(());
        }
        let host = self.host(&instance.location).await?;
        match host.place_of(instance) {
            Some(place) => host.link(&place).await,
            None => Ok(()),
        }
    }

    /// Lets LXD delete an instance that it had not finished receiving. In a btrfs pool, a power cut can leave plain
    /// directories in the place of its subvolumes, and LXD 5.0 fails on those (`deleteSubvolume` in driver_btrfs_utils.go).
    pub async fn prepare_deletion(self, instance: &Instance, evidence: &Evidence) -> Result<(), VolumeError> {
        if !self.shell.reaches(&instance.location)
            || self.directory_driver(instance).await?.as_deref() != Some("btrfs")
        {
            return Ok(());
        }
        let host = self.host(&instance.location).await?;
        match host.place_of(instance) {
            Some(place) => host.delete_plain_directories(&place, evidence).await,
            None => Ok(()),
        }
    }

    /// Makes the deletion of a move's base snapshot durable. A power cut can bring the snapshot back without its record,
    /// and the engine then refuses to delete or move the instance.
    pub async fn finish_deleting_base_snapshot(self, id: &InstanceId) -> Result<(), VolumeError> {
        let Some(instance) = self.instance(id).await? else { return Ok(()) };
        if !self.shell.reaches(&instance.location) {
            return Ok(self.client.sync_container(&id.project, &id.name).await?);
        }
        let host = self.host(&instance.location).await?;
        let Some(place) = host.place_of(&instance) else { return Ok(()) };
        host.delete_snapshot_dir(&place, BASE_SNAPSHOT, &Evidence::Unused).await?;
        host.sync(&place).await
    }

    /// Returns `None` if the instance does not exist.
    async fn instance(self, id: &InstanceId) -> Result<Option<Instance>, VolumeError> {
        match self.client.instance(&id.project, &id.name).await {
            Err(e) if e.is_not_found() => Ok(None),
            found => Ok(Some(found?.value)),
        }
    }
}
