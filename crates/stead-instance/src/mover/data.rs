//! Keeps a good copy of an instance's data throughout the engine's move, and refuses to start the instance on a volume
//! that a power cut may have damaged. [`crate::volumes`] does the work on the members' disks.

use super::{Move, MoveError, Mover, RetryReason, ends, id, unproven::Unproven};
use crate::{
    deletion::{self, Evidence},
    hold, id_of, power,
    protection::Protection,
    volumes::{Leftover, Transfer, VolumeError, Volumes},
};
use jiff::{SignedDuration, Timestamp};
use stead_core::engine_names::InstanceId;
use stead_incus::{requests::instances::Move as MoveRequest, should_run::ShouldRun, types::Instance};
use stead_os::chain;

/// How far this host's clock may be behind the members' clocks.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_mins(10);

/// A safety copy that is no longer needed. Deleting it can wait until the instance runs.
#[must_use]
#[derive(Default)]
pub(super) struct SpareCopy<'a>(Option<Transfer<'a>>);

impl SpareCopy<'_> {
    /// `health` reports the copy if this fails, and `repair` removes it.
    pub(super) async fn purge(self) {
        if let Some(transfer) = self.0 {
            let _ = transfer.purge_source().await;
        }
    }
}

/// A member that cannot be inspected is treated like one that is down.
impl From<VolumeError> for RetryReason {
    fn from(error: VolumeError) -> Self {
        match error {
            VolumeError::Request(error) => (*error).into(),
            other => Self::Unavailable(chain(&other)),
        }
    }
}

impl<'a> Mover<'a> {
    pub(super) fn volumes(&self) -> Volumes<'a> {
        Volumes { client: self.client, shell: self.shell }
    }

    /// Prepares the target for `instance`. Returns `None` without shell access to the pool's directories.
    pub(super) async fn prepare_transfer(
        &self,
        planned: &Move,
        instance: &Instance,
    ) -> Result<Option<Transfer<'a>>, RetryReason> {
        match Transfer::prepare(self.volumes(), instance, &planned.to.0).await {
            Err(error) => Err(self.without_safety_copy(planned, chain(&error)).await),
            Ok(transfer) => Ok(transfer),
        }
    }

    /// Fails if the shell does not work on both members. Call this before stopping an instance for a safety copy.
    pub(super) async fn check_shell(&self, planned: &Move) -> Result<(), RetryReason> {
        let [first, second] = ends(planned).map(|member| self.volumes().check_shell(member));
        match tokio::try_join!(first, second) {
            Err(error) => Err(self.without_safety_copy(planned, chain(&error)).await),
            Ok(_) => Ok(()),
        }
    }

    /// Ends the move, unless a member's outage explains `cause`.
    async fn without_safety_copy(&self, planned: &Move, cause: String) -> RetryReason {
        self.daemon_pids(&ends(planned)).await.err().unwrap_or_else(|| MoveError::NoSafetyCopy(cause).into())
    }

    /// Runs the engine's move. After an error, call [`Self::confirm_volume`] before starting the instance.
    pub(super) async fn move_by_engine(
        &self,
        planned: &Move,
        protection: Protection,
        request: MoveRequest,
    ) -> Result<SpareCopy<'a>, RetryReason> {
        let ((project, name), to) = (id(planned), planned.to.0.as_str());
        let transfer = match protection {
            Protection::SafetyCopy => Some(self.keep_source(planned).await?),
            _ => None,
        };
        hold::at("move-kept").await;
        self.run_request(&ends(planned), self.client.move_within_group(project, name, &request)).await?;
        hold::at("move-transferred").await;

        if !self.shell.reaches(to) {
            return Ok(SpareCopy::default());
        }
        let received = self.client.instance(project, name).await?.value;
        let Some(transfer) = transfer.filter(|_| received.location == to) else {
            // Nothing depends on these, because no other copy is left.
            let _ = self.volumes().link_block_volume(&received).await;
            if protection == Protection::Waived {
                let _ = self.volumes().sync(&received).await;
            }
            return Ok(SpareCopy::default());
        };
        let restored = transfer.restore_metadata(&received).await;
        // A restart of either member explains an error, and a rerun restores the rest.
        restored.map_err(|error| RetryReason::Unavailable(chain(&error)))?;
        let Some(evidence) = transfer.sync_target(&received).await? else {
            return Err(RetryReason::Unavailable(format!(
                "{to} restarted before it had synced {}",
                planned.instance
            )));
        };
        hold::at("move-synced").await;
        // The instance must not wait for a source that has just failed. `repair` can still find the same evidence.
        let is_given_up = transfer.give_up_source(&evidence).await.is_ok();
        hold::at("move-source-given-up").await;
        self.let_go(&planned.instance, &received).await?;
        Ok(SpareCopy(is_given_up.then_some(transfer)))
    }

    /// Makes the safety copy of a stopped instance, and keeps the instance from starting by itself.
    async fn keep_source(&self, planned: &Move) -> Result<Transfer<'a>, RetryReason> {
        let (project, name) = id(planned);
        let before = self.client.instance(project, name).await?.value;
        // A copy of a running instance would be out of date when the engine deletes the source.
        if power::may_run(&before) {
            return Err(MoveError::NoSafetyCopy("it was started during the move".into()).into());
        }
        let Some(transfer) = self.prepare_transfer(planned, &before).await? else {
            return Err(MoveError::NoSafetyCopy("its volume has no directory".into()).into());
        };
        if let Err(error) = transfer.keep_source().await {
            return Err(self.without_safety_copy(planned, chain(&error)).await);
        }
        self.hold_back(&planned.instance, &before).await?;
        Ok(transfer)
    }

    /// Removes the copies that an interrupted move from `source` has made redundant.
    ///
    /// # Errors
    /// Fails with [`MoveError::Unconfirmed`] if the instance is stopped, and one of them may be better than its volume.
    pub(super) async fn confirm_volume(
        &self,
        instance: &InstanceId,
        source: &str,
    ) -> Result<(), RetryReason> {
        let now = self.client.instance(&instance.project, &instance.name).await?.value;
        let unproven = Unproven::of(&now);
        let source = unproven.as_ref().map_or(source, |unproven| &unproven.source);
        let is_stopped = !power::may_run(&now);
        if is_stopped && now.location != source && self.may_have_unseen_copy(&now, source).await? {
            let reason =
                "the move had shell access, and this command has none; rerun it with --shell".to_owned();
            return Err(MoveError::Unconfirmed { other: source.into(), reason }.into());
        }
        let mut leftovers = self.leftovers_of(&now, source).await?;
        // A volume on the target of a move is only a fragment. `repair` removes those.
        leftovers.retain(|leftover| {
            let is_original =
                leftover.path.is_in_place() && leftover.member.0 == source && now.location != source;
            let is_current_copy = leftover.path.is_safety_copy() && !has_run_since(&now, leftover);
            is_original && is_stopped || is_current_copy || leftover.path.is_scratch()
        });
        for leftover in &leftovers {
            let reason = match self.volumes().prove_redundant(leftover, &leftovers).await {
                Ok(evidence) => {
                    // `health` reports the leftover if this fails.
                    let _ = self.volumes().remove(leftover, &evidence).await;
                    continue;
                }
                Err(_) if !is_stopped => continue,
                Err(VolumeError::MayBeNeeded(reason)) => reason,
                Err(VolumeError::NoShell(_) | VolumeError::Driver { .. }) => {
                    format!(
                        "Stead cannot compare them; if {} did not lose power, start it yourself",
                        now.location
                    )
                }
                Err(other) => return Err(other.into()),
            };
            return Err(MoveError::Unconfirmed { other: leftover.member.clone(), reason }.into());
        }
        if is_stopped && now.location == source && self.shell.reaches(source) {
            // The start and `health` report a record that is still missing.
            let _ = self.volumes().restore_snapshot_records(&now).await;
        }
        self.let_go(instance, &now).await
    }

    /// Returns whether an earlier run may have left a safety copy on `source` that this run has no shell to look for.
    async fn may_have_unseen_copy(&self, instance: &Instance, source: &str) -> Result<bool, RetryReason> {
        if self.shell.reaches(source) {
            return Ok(false);
        }
        let members = self.client.members().await?;
        let mut records = members.iter().flat_map(ShouldRun::of_member);
        let had_shell = Unproven::of(instance).is_some()
            || records.any(|record| record.has_shell && record.is_about(instance, self.client.dialect()));
        Ok(had_shell && self.volumes().directory_driver(instance).await?.is_some())
    }

    /// Searches all members that are not offline. If the instance may have left its volume on `source`, that member and
    /// the instance's own must answer.
    async fn leftovers_of(&self, instance: &Instance, source: &str) -> Result<Vec<Leftover>, RetryReason> {
        let members = match self.volumes().directory_driver(instance).await? {
            Some(_) => self.client.members().await?,
            None => Vec::new(),
        };
        let online = members.iter().filter(|member| member.status != "Offline");
        let names: Vec<&str> = online.map(|member| member.server_name.as_str()).collect();
        let mut survey = self.volumes().survey(&names).await?;
        let may_have_left =
            instance.location != source || self.volumes().lxd_copy_of(instance).await?.is_some();
        for (member, error) in survey.unsearched {
            let is_end = member.0 == source || member.0 == instance.location;
            if may_have_left && is_end && !matches!(error, VolumeError::NoShell(_)) {
                return Err(error.into());
            }
        }
        survey.leftovers.retain(|leftover| leftover.instance == id_of(instance));
        Ok(survey.leftovers)
    }

    /// Ends a move that LXD left with both the instance and its copy. The safety copy shows which of them is complete.
    /// Without one, both stay, and `health` reports the copy.
    pub(super) async fn choose_between_lxd_copies(&self, instance: &InstanceId) -> Result<(), RetryReason> {
        let InstanceId { project, name } = instance;
        let original = match self.client.instance(project, name).await {
            Err(e) if e.is_not_found() => return Ok(()),
            found => found?.value,
        };
        let Some(copy) = self.volumes().lxd_copy_of(&original).await? else { return Ok(()) };
        self.wait_until_idle(project, &copy.name).await?;
        let leftovers = self.leftovers_of(&original, &original.location).await?;
        let Some(safety_copy) = leftovers.iter().rfind(|leftover| leftover.path.is_safety_copy()) else {
            return Ok(());
        };
        // LXD deletes an instance's snapshots first, and a power cut can bring their files back without their records.
        let snapshots = self.client.snapshots(project, name).await?;
        let of_copy = self.client.snapshots(project, &copy.name).await?;
        let has_all_snapshots =
            of_copy.iter().all(|copied| snapshots.iter().any(|own| own.name == copied.name));
        let volumes = self.volumes();
        if has_all_snapshots && let Some(evidence) = found(volumes.prove_by(safety_copy, &original).await)? {
            volumes.prepare_deletion(&copy, &evidence).await?;
            deletion::instance(self.client, project, &copy.name, evidence).await?;
        } else if !power::may_run(&original)
            && found(volumes.prove_by(safety_copy, &copy).await)?.is_some()
            // The original may differ because it has run since, and not because it is half deleted.
            && let Some(evidence) = found(volumes.prove_contained(&original, &copy).await)?
        {
            deletion::instance(self.client, project, name, evidence).await?;
        }
        Ok(())
    }
}

/// Separates a lack of evidence from a failure to look for it.
fn found(proof: Result<Evidence, VolumeError>) -> Result<Option<Evidence>, VolumeError> {
    match proof {
        Err(VolumeError::MayBeNeeded(_)) => Ok(None),
        proven => proven.map(Some),
    }
}

/// Returns whether an instance was started well after a safety copy was made. Such a copy says nothing about its volume.
fn has_run_since(instance: &Instance, copy: &Leftover) -> bool {
    let times = instance.last_used_at.parse::<Timestamp>().ok().zip(copy.path.kept_at());
    times.is_some_and(|(started, kept)| started.duration_since(kept) > CLOCK_TOLERANCE)
}
