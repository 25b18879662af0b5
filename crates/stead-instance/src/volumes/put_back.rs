//! Makes a leftover volume the volume of its instance again.
//!
//! No data is copied or deleted. The instance is assigned to the leftover's member in the database, and the volume that
//! it had becomes a leftover. The leftover keeps its path until the last step, so the same command resumes the work.

use super::{Host, Leftover, VolumeError, VolumePath, Volumes, leftover::member_id, proof::has_files};
use crate::{hold, power};
use stead_core::engine_names::MemberName;
use stead_incus::types::Instance;

/// Erases the notes by which the safety copies of the volume named `$2` in the pool `$1` could be found redundant. The
/// directory that is about to count as the instance's volume may be half deleted or half received.
const ERASE_EVIDENCE: &str =
    r#"rm -f "$1"/stead-kept/*-before-move-"$2"/origin "/run/stead-moves/$2" && sync -f "$1""#;
/// Makes the btrfs snapshots in `$1` read-only, as the engine expects.
const PROTECT_SNAPSHOTS: &str = r#"for snapshot in "$1"/* "$1"/.[!.]* "$1"/..?*; do
  [ ! -e "$snapshot" ] || btrfs property set -ts "$snapshot" ro true || exit
done"#;
/// Removes the empty directories of the kept volume in `$1`.
const REMOVE_LABEL: &str = r#"rm -f "$1/origin"; rmdir "$1"/* "$1" 2>/dev/null; true"#;

impl Volumes<'_> {
    /// Puts a leftover back. Returns the names of the instance's snapshots that the leftover does not have.
    pub async fn put_back(self, leftover: &Leftover) -> Result<Vec<String>, VolumeError> {
        let host = self.host_of(leftover).await?;
        let instance = self.check_put_back(&host, leftover).await?;
        self.check_not_shared(&host, leftover).await?;
        let place = host.place_of(&instance).filter(|place| place.pool_dir == leftover.path.pool_dir);
        let Some(place) = place else {
            let reason = format!("the instance's root disk is no longer in pool {}", leftover.pool);
            return Err(VolumeError::CannotPutBack(reason));
        };
        host.script("prepare the pool", ERASE_EVIDENCE, &[&place.pool_dir, &place.name]).await?;
        host.link(&place).await?;
        hold::at("put-back-linked").await;
        reassign(&host, leftover, &instance.location.as_str().into()).await?;
        hold::at("put-back-reassigned").await;
        if leftover.path != place {
            exchange(&host, leftover, &place).await?;
        }
        host.link(&place).await?;
        host.sync(&place).await?;
        self.restore_snapshot_records(&Instance { location: leftover.member.0.clone(), ..instance.clone() })
            .await?;

        let mut missing = Vec::new();
        for snapshot in self.client.snapshots(&leftover.instance.project, &instance.name).await? {
            if !host.exists(&format!("{}/{}", place.snapshots(), snapshot.name)).await? {
                missing.push(snapshot.name);
            }
        }
        Ok(missing)
    }

    /// Fails if [`Self::put_back`] would refuse at once. Changes nothing.
    pub async fn preview_put_back(self, leftover: &Leftover) -> Result<(), VolumeError> {
        self.check_put_back(&self.host_of(leftover).await?, leftover).await.map(drop)
    }

    /// Returns the instance if its volume can be replaced by `leftover` now.
    async fn check_put_back(self, host: &Host<'_>, leftover: &Leftover) -> Result<Instance, VolumeError> {
        let refuse = |reason: String| Err(VolumeError::CannotPutBack(reason));
        let id = &leftover.instance;
        let Some(instance) = self.instance(id).await? else {
            return refuse(format!("{id} no longer exists; if it was renamed, rename it back first"));
        };
        if power::may_run(&instance) {
            return refuse(format!("the status of {id} is {}; stop it first", instance.status));
        }
        if leftover.path.is_scratch() || !host.exists(&leftover.path.to_string()).await? {
            return refuse(
                "it is incomplete or has only snapshots; copy out the files that you need".to_owned(),
            );
        }
        if !has_files(host, &leftover.path).await? {
            return refuse("it has no files".to_owned());
        }
        self.check_idle(leftover).await?;
        Ok(instance)
    }
}

/// Moves the records of an instance and its volume from `home` to the leftover's member. Each statement is a transaction
/// of its own, and does nothing when it is repeated.
async fn reassign(host: &Host<'_>, leftover: &Leftover, home: &MemberName) -> Result<(), VolumeError> {
    if *home == leftover.member {
        return Ok(());
    }
    let own_record = leftover.record_on(home);
    let member = member_id(&leftover.member);
    // The instance's own record is the one that lists all snapshots.
    let has_own_record = format!("EXISTS (SELECT 1 FROM storage_volumes WHERE {own_record})");
    host.sql(&format!("{} AND {has_own_record}", leftover.delete_record())).await?;
    host.sql(&format!("UPDATE storage_volumes SET node_id={member} WHERE {own_record}")).await?;
    hold::at("put-back-volume-reassigned").await;
    host.sql(&format!("UPDATE instances SET node_id={member} WHERE {}", leftover.instance_on(home))).await
}

/// Moves the leftover to `place`, and keeps what was there.
async fn exchange(host: &Host<'_>, leftover: &Leftover, place: &VolumePath) -> Result<(), VolumeError> {
    let replaced = place.kept("replaced");
    host.check_not_mounted(&place.to_string()).await?;
    if host.exists(&leftover.path.snapshots()).await? {
        host.rename(place, &replaced).await?;
        if leftover.driver == "btrfs" {
            host.script("protect the snapshots", PROTECT_SNAPSHOTS, &[&leftover.path.snapshots()]).await?;
        }
    } else {
        // An interrupted run may have moved the leftover's snapshots already.
        host.rename_without_snapshots(place, &replaced).await?;
    }
    hold::at("put-back-replaced").await;
    host.rename(&leftover.path, place).await?;
    if !leftover.path.is_in_place() {
        host.script("remove an empty directory", REMOVE_LABEL, &[&leftover.path.base()]).await?;
    }
    Ok(())
}
