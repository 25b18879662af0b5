//! Deletes a leftover volume from its member's disk and from the database.
//!
//! Three safeguards protect the volumes of real instances. The shell proves that it reaches the member. The pool's
//! directory must not be shared with the instance's member. The volume is renamed first, and is deleted only after the
//! instance's location has been checked again.

use super::{Host, Leftover, VolumeError, VolumePath, Volumes, metadata, path::has_directories};
use crate::{deletion::Evidence, hold, operations::is_busy, power};

impl<'a> Volumes<'a> {
    /// Deletes a leftover. An interrupted removal can be repeated.
    pub async fn remove(self, leftover: &Leftover, evidence: &Evidence) -> Result<(), VolumeError> {
        let host = self.host_of(leftover).await?;
        self.check_idle(leftover).await?;
        hold::at("repair-proven").await;
        if matches!(evidence, Evidence::Compared { .. }) {
            self.hand_over_metadata(&host, leftover).await?;
        }
        let kept = match leftover.path.is_in_place() {
            true => self.set_aside(&host, leftover).await?,
            false => {
                host.check_not_mounted(&leftover.path.base()).await?;
                Some(leftover.path.clone())
            }
        };
        if let Some(kept) = kept {
            host.give_up(&kept, evidence).await?;
            hold::at("repair-given-up").await;
            host.purge(&kept, &leftover.driver).await?;
        }
        hold::at("repair-purged").await;
        if leftover.recorded {
            self.check_idle(leftover).await?;
            host.sql(&leftover.delete_record()).await?;
        }
        Ok(())
    }

    /// Finishes the transfer that a safety copy belongs to, because a comparison covers no hard links and ACLs.
    async fn hand_over_metadata(self, host: &Host<'_>, leftover: &Leftover) -> Result<(), VolumeError> {
        if leftover.driver != "dir" || !leftover.path.is_safety_copy() {
            return Ok(());
        }
        let instance = self.instance(&leftover.instance).await?;
        let has_arrived =
            |now: &stead_incus::types::Instance| !power::may_run(now) && now.location != leftover.member.0;
        let Some(instance) = instance.filter(has_arrived) else { return Ok(()) };
        let home = self.host(&instance.location).await?;
        let Some(volume) = home.place_of(&instance) else { return Ok(()) };
        metadata::restore((host, &leftover.path), (&home, &volume)).await?;
        home.sync(&volume).await
    }

    /// Moves a leftover out of the engine's directories. Returns `None` if it is not on disk.
    async fn set_aside(
        self,
        host: &Host<'_>,
        leftover: &Leftover,
    ) -> Result<Option<VolumePath>, VolumeError> {
        let path = &leftover.path;
        self.check_not_shared(host, leftover).await?;
        host.check_not_mounted(&path.to_string()).await?;
        host.check_not_mounted(&path.snapshots()).await?;
        let kept = path.kept("leftover");
        host.rename(path, &kept).await?;
        hold::at("repair-set-aside").await;
        // The instance may have moved to this member since the last check. Any move that starts after the rename gets a
        // new volume.
        if let Err(moving) = self.check_idle(leftover).await {
            host.rename(&kept, path).await?;
            return Err(moving);
        }
        Ok(host.exists(&kept.base()).await?.then_some(kept))
    }

    /// Connects to a leftover's member, and verifies that the pool's volumes are visible there.
    pub(super) async fn host_of(self, leftover: &Leftover) -> Result<Host<'a>, VolumeError> {
        if !has_directories(&leftover.driver) {
            return Err(VolumeError::Driver { pool: leftover.pool.clone(), driver: leftover.driver.clone() });
        }
        let host = self.host(&leftover.member.0).await?;
        // Otherwise the volume would count as empty, and only its record would be removed.
        let directory = format!("{}/{}", leftover.path.pool_dir, leftover.path.kind);
        host.script("find the pool's volumes", r#"ls -d "$1""#, &[&directory]).await?;
        Ok(host)
    }

    /// Verifies that the two members do not share the pool's directory, as they would on NFS. Creates a marker on one
    /// member and looks for it on the other.
    pub(super) async fn check_not_shared(
        self,
        host: &Host<'_>,
        leftover: &Leftover,
    ) -> Result<(), VolumeError> {
        let other =
            leftover.home.as_ref().filter(|home| **home != leftover.member && leftover.driver == "dir");
        let Some(other) = other else { return Ok(()) };
        let home = self.host(&other.0).await?;
        let pool_dir = &leftover.path.pool_dir;
        home.script("find the pool's volumes", r#"ls -d "$1/containers""#, &[pool_dir]).await?;
        let create = r#"mktemp -d -p "$1" .stead-mark-XXXXXXXXXX"#;
        let marker = host.script("create a marker", create, &[pool_dir]).await?;
        let is_shared = home.exists(marker.trim()).await;
        host.script("remove a marker", r#"rmdir -- "$1""#, &[marker.trim()]).await?;
        if is_shared? {
            return Err(VolumeError::Shared {
                pool: leftover.pool.clone(),
                member: leftover.member.clone(),
                home: home.member,
            });
        }
        Ok(())
    }

    /// Verifies that the instance is still on the same member and has no running operation.
    pub(super) async fn check_idle(self, leftover: &Leftover) -> Result<(), VolumeError> {
        let id = &leftover.instance;
        let is_moving = is_busy(self.client, &id.project, &id.name).await?;
        let location = self.instance(id).await?.map(|now| now.location.as_str().into());
        if is_moving || location != leftover.home {
            return Err(VolumeError::Moving(id.clone()));
        }
        Ok(())
    }
}
