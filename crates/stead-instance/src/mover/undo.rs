//! Completes or undoes the swap of an original and its copy, from any state that [`super::copy`] can leave.
//!
//! The names alone show how to recover. If the copy has never run, the original can get its name back. Otherwise the
//! original is deleted. A copy that stays stopped is final once it has the original's identity.

use super::{
    MoveError, Mover, RetryReason,
    identity::{CLOUD_INIT_ID, TEMPLATE, has_run, late_identity, readable, stays_stopped, without_hold},
};
use crate::{
    deletion::{self, Evidence},
    hold,
    operations::is_busy,
    power,
    temporary::{BASE_SNAPSHOT, COPY_PREFIX, ORIGINAL_PREFIX, belongs_to, name_of_original},
    uuid_of,
};
use std::time::Duration;
use stead_core::{
    engine_names::InstanceId,
    instance::{IDENTITY, is_true},
};
use stead_incus::{
    Dialect, Error, Feature,
    requests::instances,
    types::{Config, Instance, InstancePut},
};

pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// A part of LXD's error for a plain directory in the place of a btrfs volume.
const NO_SUBVOLUME: &str = "Could not get subvolume flags";
const DELETE_PROTECTION: &str = "security.protection.delete";

/// Returns whether `copy` has permanently replaced `original`, although it does not run.
fn is_final(copy: &Instance, original: &Instance) -> bool {
    stays_stopped(original) && uuid_of(copy) == uuid_of(original)
}

impl Mover<'_> {
    /// Restores the original's name and settings after an interrupted swap, unless the copy has already run. Returns
    /// whether the original was renamed back.
    pub(super) async fn undo_swap(&self, instance: &InstanceId) -> Result<bool, RetryReason> {
        self.undo_swap_if(instance, |copy, _| !has_run(copy)).await
    }

    /// Like [`Self::undo_swap`], but keeps a copy that already has the original's identity, because users may have
    /// changed it since.
    pub(super) async fn undo_incomplete_swap(&self, instance: &InstanceId) -> Result<bool, RetryReason> {
        let is_unused =
            |copy: &Instance, original: &Instance| !has_run(copy) && uuid_of(copy) != uuid_of(original);
        self.undo_swap_if(instance, is_unused).await
    }

    pub(super) async fn has_run(
        &self,
        InstanceId { project, name }: &InstanceId,
    ) -> Result<bool, RetryReason> {
        Ok(has_run(&self.client.instance(project, name).await?.value))
    }

    /// Like [`Self::undo_swap`], for a copy that just failed to start. Such a copy appears to have run, because the
    /// engines record even a failed start as a use of the instance.
    pub(super) async fn undo_swap_after_failed_start(
        &self,
        instance: &InstanceId,
    ) -> Result<bool, RetryReason> {
        self.undo_swap_if(instance, |_, _| true).await
    }

    async fn undo_swap_if(
        &self,
        instance: &InstanceId,
        is_unused: impl Fn(&Instance, &Instance) -> bool,
    ) -> Result<bool, RetryReason> {
        let InstanceId { project, name } = instance;
        let [copy, original] = [COPY_PREFIX, ORIGINAL_PREFIX].map(|prefix| format!("{prefix}{name}"));
        self.wait_until_idle(project, &copy).await?;
        self.wait_until_idle(project, &original).await?;
        let replaced = self.original(instance).await?;
        if let Some(replaced) = &replaced {
            match self.find_instance(project, name).await? {
                Some(now) if !now.config.contains_key(IDENTITY) => {
                    return Err(MoveError::NameTaken(name.to_owned()).into());
                }
                Some(now) if is_final(&now, replaced) => return self.commit(instance).await.map(|_| false),
                Some(now) if power::may_run(&now) || !is_unused(&now, replaced) => return Ok(false),
                Some(now) => self.set_copy_aside(project, &now, &copy, &original).await?,
                None => {}
            }
            self.repeat_snapshots(project, &copy, &original).await?;
            self.client.rename_instance(project, &original, name).await?;
            self.sync_name(replaced).await;
        }
        // If the instance was renamed and is still stopped, restore its saved settings now, before it starts. In all
        // other cases they are restored when the move ends.
        if let Some(now) = self.find_instance(project, name).await?
            && now.config.contains_key(TEMPLATE)
            && !power::may_run(&now)
        {
            self.release(instance).await?;
        }
        Ok(replaced.is_some())
    }

    /// Frees the instance's name, which its unused copy has.
    async fn set_copy_aside(
        &self,
        project: &str,
        now: &Instance,
        copy: &str,
        original: &str,
    ) -> Result<(), RetryReason> {
        match self.client.rename_instance(project, &now.name, copy).await {
            // A power cut has undone the volume's rename, and the engine has put an empty directory in its place.
            Err(Error::Operation { message, .. }) if message.ends_with("file exists") => {
                self.repeat_snapshots(project, &now.name, original).await?;
                Ok(self.delete_temporary(project, now, Evidence::Unused).await?)
            }
            renamed => Ok(renamed?),
        }
    }

    /// Gives the original the snapshots that were taken of its copy while the copy had the instance's name. The copy has
    /// never run, so both have the same files.
    async fn repeat_snapshots(&self, project: &str, copy: &str, original: &str) -> Result<(), RetryReason> {
        if self.find_instance(project, copy).await?.is_none() {
            return Ok(());
        }
        let kept = self.client.snapshots(project, original).await?;
        let can_expire = self.client.has(Feature::SnapshotExpiry).await?;
        for snapshot in self.client.snapshots(project, copy).await? {
            if snapshot.name != BASE_SNAPSHOT && !kept.iter().any(|other| other.name == snapshot.name) {
                let expires = Some(snapshot.expires_at.as_str()).filter(|at| can_expire && !at.is_empty());
                let request = instances::create_snapshot(project, original, &snapshot.name, false, expires);
                self.client.run(&request, SNAPSHOT_TIMEOUT).await?;
            }
        }
        Ok(())
    }

    /// Completes a move by deleting the original. Returns false if the copy has yet to start.
    pub(super) async fn commit(&self, instance: &InstanceId) -> Result<bool, RetryReason> {
        self.commit_if(instance, is_final).await
    }

    /// Like [`Self::commit`], for a copy that has run and stopped. Only the copy has what the instance wrote meanwhile.
    pub(super) async fn commit_stopped(&self, instance: &InstanceId) -> Result<bool, RetryReason> {
        self.commit_if(instance, |copy, _| has_run(copy)).await
    }

    async fn commit_if(
        &self,
        instance: &InstanceId,
        needs_no_start: fn(&Instance, &Instance) -> bool,
    ) -> Result<bool, RetryReason> {
        let InstanceId { project, name } = instance;
        let now = readable(self.client.instance(project, name).await?.value)?;
        let runs = power::may_run(&now);
        if !now.config.contains_key(IDENTITY) {
            return Ok(true);
        }
        let original = format!("{ORIGINAL_PREFIX}{name}");
        let concluded = async {
            if let Some(replaced) = self.original(instance).await? {
                if !runs && !needs_no_start(&now, &replaced) {
                    return Ok(false);
                }
                if runs && !power::is_running(&now) {
                    // The original is deleted only when the copy is known to run.
                    return Err(RetryReason::Busy(format!("its status is {}", now.status)));
                }
                if uuid_of(&replaced) != uuid_of(&now) {
                    self.client.change_instance(project, name, |now| late_identity(&replaced, now)).await?;
                }
                let evidence = Evidence::Received { by: now.location.as_str().into() };
                self.delete_temporary(project, &replaced, evidence).await?;
                hold::at("copy-original-deleted").await;
                self.sync_name(&replaced).await;
            }
            self.delete_base_snapshot(instance).await?;
            self.release(instance).await.map(|()| true)
        };
        concluded.await.map_err(|reason| match reason {
            // The instance has moved, so leave the cleanup to a retry or to the next run.
            RetryReason::Failed(cause) => {
                let problem = format!("it has moved, but {original} could not be removed: {cause}");
                match problem.contains(NO_SUBVOLUME) && !self.shell.reaches(&now.location) {
                    true => RetryReason::Occupied(format!("{problem}; that needs shell access")),
                    false => RetryReason::Busy(problem),
                }
            }
            other => other,
        })
    }

    /// Deletes an unneeded copy and the base snapshot.
    pub(super) async fn discard(&self, instance: &InstanceId) -> Result<(), RetryReason> {
        self.delete_copy(instance).await?;
        self.delete_base_snapshot(instance).await
    }

    pub(super) async fn delete_copy(
        &self,
        InstanceId { project, name }: &InstanceId,
    ) -> Result<(), RetryReason> {
        let copy = format!("{COPY_PREFIX}{name}");
        self.wait_until_idle(project, &copy).await?;
        if let Some(found) = self.find_instance(project, &copy).await?
            && belongs_to(&found).is_some()
        {
            self.delete_temporary(project, &found, Evidence::Unused).await?;
            self.sync_name(&found).await;
        }
        Ok(())
    }

    /// Deletes a copy or a replaced original. The protection against deletion stays with the instance itself.
    async fn delete_temporary(
        &self,
        project: &str,
        temporary: &Instance,
        evidence: Evidence,
    ) -> Result<(), Error> {
        if is_true(temporary.setting(DELETE_PROTECTION)) {
            let lifted = Config::from([(DELETE_PROTECTION.to_owned(), "false".to_owned())]);
            self.client.patch_instance(project, &temporary.name, &lifted, &Default::default()).await?;
        }
        if self.client.dialect() == Dialect::Lxd {
            // The deletion reports what this could not remove.
            let _ = self.volumes().prepare_deletion(temporary, &evidence).await;
        }
        deletion::instance(self.client, project, &temporary.name, evidence).await
    }

    /// Cleans up after an abandoned move. Deletes a leftover copy if the instance itself exists, or a leftover original
    /// if its copy is running.
    pub(super) async fn clean_up(&self, instance: &InstanceId) -> Result<(), RetryReason> {
        let InstanceId { project, name } = instance;
        for name in [name, &format!("{COPY_PREFIX}{name}"), &format!("{ORIGINAL_PREFIX}{name}")] {
            if is_busy(self.client, project, name).await? {
                return Ok(());
            }
        }
        if self.original(instance).await?.is_some_and(|original| stays_stopped(&original)) {
            self.undo_incomplete_swap(instance).await?;
        }
        if self.find_instance(project, name).await?.is_some() && self.commit(instance).await? {
            self.discard(instance).await?;
        }
        Ok(())
    }

    async fn release(&self, instance: &InstanceId) -> Result<(), RetryReason> {
        let InstanceId { project, name } = instance;
        // A project with limits or restrictions forbids changing the cloud-init ID. Keep the current ID in that case,
        // so that the instance can still start.
        let with_current_id = |now: &Instance| {
            let mut config = without_hold(now)?;
            config.extend(now.config.get(CLOUD_INIT_ID).map(|id| (CLOUD_INIT_ID.to_owned(), id.clone())));
            Some(config)
        };
        match self.rewrite(project, name, without_hold).await {
            Err(Error::Api { message, .. }) if message.ends_with("is forbidden") => {
                Ok(self.rewrite(project, name, with_current_id).await?)
            }
            done => Ok(done?),
        }
    }

    async fn delete_base_snapshot(&self, instance: &InstanceId) -> Result<(), RetryReason> {
        let InstanceId { project, name } = instance;
        deletion::snapshot(self.client, project, name, BASE_SNAPSHOT, Evidence::Unused).await?;
        hold::at("copy-base-deleted").await;
        match self.volumes().finish_deleting_base_snapshot(instance).await {
            // The member may have lost power, so the retry must look for the snapshot again.
            Err(error) if self.status(instance).await.is_err() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Replaces an instance's configuration unless `config` returns `None`.
    pub(super) async fn rewrite(
        &self,
        project: &str,
        name: &str,
        config: impl Fn(&Instance) -> Option<Config>,
    ) -> Result<(), Error> {
        let changed = |now: &Instance| {
            let same = now.writable();
            InstancePut { config: config(now).unwrap_or_else(|| same.config.clone()), ..same }
        };
        self.client.change_instance(project, name, changed).await
    }

    /// Returns the renamed original of an instance. It exists only if a copy has taken over the instance's name.
    pub(super) async fn original(
        &self,
        InstanceId { project, name }: &InstanceId,
    ) -> Result<Option<Instance>, RetryReason> {
        let found = self.find_instance(project, &name_of_original(name)).await?;
        Ok(found.filter(|found| found.config.contains_key(IDENTITY)))
    }

    pub(super) async fn find_instance(
        &self,
        project: &str,
        name: &str,
    ) -> Result<Option<Instance>, RetryReason> {
        match self.client.instance(project, name).await {
            Ok(found) => readable(found.value).map(Some),
            Err(e) if e.is_not_found() => Ok(None),
            Err(e) => Err(e.into()),
        }
    }
}
