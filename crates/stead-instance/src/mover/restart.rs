//! Records the instances that a move has left stopped, and starts them in this run or a later one.

use super::{
    Begun, LXD_MOVE_PREFIX, Move, MoveError, MoveState, Mover, PendingRestart, RetryReason, id, uuid_of,
};
use crate::{power, power::Power};
use stead_core::engine_names::InstanceId;
use stead_incus::{Dialect, should_run::ShouldRun};

/// Seconds for which a guest may still shut down after its stop has timed out.
const LATE_STOP_S: u64 = 600;

/// The result of an attempt to resolve a pending restart.
#[derive(Debug, PartialEq, Eq)]
pub enum RestartOutcome {
    /// The instance is running again.
    Started,
    /// The instance is still running but may yet shut down.
    StillStopping,
    /// No restart is needed: the instance never stopped or no longer exists.
    NotNeeded,
    /// The instance is still stopped, for this reason.
    Failed(String),
}

impl Mover<'_> {
    /// Records in the cluster that the instance should run, so that a failover or another operator can start it.
    pub(super) async fn record_should_run(
        &self,
        planned: &Move,
        power: Power,
        state: &MoveState,
    ) -> Result<(), RetryReason> {
        if power == Power::Stopped {
            return Ok(());
        }
        let InstanceId { project, name } = planned.instance.clone();
        let record = ShouldRun {
            project,
            name,
            frozen: power == Power::Frozen,
            has_shell: self.access(planned).has_shell,
            uuid: state.uuid.clone(),
        };
        let _exclusive = self.member_update.lock().await;
        Ok(self.client.record_should_run(&planned.from.0, &record).await?)
    }

    /// If this fails, the next run finds the instance running and removes the record.
    pub(super) async fn forget_should_run(&self, instance: &InstanceId) {
        let _exclusive = self.member_update.lock().await;
        let _ = self.client.forget_should_run(&instance.project, &instance.name).await;
    }

    /// Starts an instance that a failed move left stopped, regardless of which step failed.
    pub(super) async fn start_after_failure(
        &self,
        planned: &Move,
        state: &MoveState,
    ) -> Result<(), RetryReason> {
        let (project, name) = id(planned);
        if state.power.is_none_or(|power| power == Power::Stopped)
            || state.shutting_down
            || self.client.instance(project, name).await.is_ok_and(|now| power::may_run(&now.value))
            || self.was_stopped_by_evacuation(planned, state).await?
        {
            return Ok(());
        }
        self.try_restart(&self.pending_restart(planned, state, None, "").await).await.map(drop)
    }

    /// Returns the restart that replaces a move which cannot be finished now, so that other moves can start.
    pub async fn defer(&self, planned: &Move, begun: &Begun, cause: &str) -> PendingRestart {
        let (instance, home) = (planned.instance.clone(), planned.from.clone());
        // LXD changes the UUID when a move succeeds, so the UUID identifies only an instance that still has its
        // temporary name.
        let has_name = self.client.instance(&instance.project, &instance.name).await;
        let lost_name = has_name.is_err_and(|e| e.is_not_found());
        let uuid = begun.uuid.clone().filter(|_| lost_name || self.client.dialect() != Dialect::Lxd);
        let (power, cause, at_s) = (begun.power, cause.to_owned(), (self.now_s)());
        PendingRestart { instance, home, power, uuid, reason: cause, shutting_down: false, at_s }
    }

    pub(super) async fn pending_restart(
        &self,
        planned: &Move,
        state: &MoveState,
        pending: Option<PendingRestart>,
        cause: &str,
    ) -> PendingRestart {
        let (project, name) = id(planned);
        let now = self.client.instance(project, name).await.ok().and_then(|i| uuid_of(&i.value));
        // LXD assigns a new UUID on every move, so use the current UUID there. In Incus, a different UUID means a
        // different instance, so keep the recorded UUID.
        let now = now.filter(|_| self.client.dialect() == Dialect::Lxd || state.uuid.is_none());
        PendingRestart {
            instance: planned.instance.clone(),
            home: pending.map_or_else(|| planned.from.clone(), |restart| restart.home),
            power: state.power.unwrap_or(Power::Running),
            uuid: now.or_else(|| state.uuid.clone()),
            reason: cause.to_owned(),
            shutting_down: state.shutting_down,
            at_s: (self.now_s)(),
        }
    }

    /// Starts an instance that was left stopped, either on its current member or back on its source.
    pub async fn restart(&self, restart: &PendingRestart) -> RestartOutcome {
        // Do not wait for an unavailable server, because that would hold up the rest of the run.
        let outcome = Box::pin(self.try_restart(restart))
            .await
            .unwrap_or_else(|reason| RestartOutcome::Failed(reason.into_message()));
        if outcome == RestartOutcome::Started {
            // Best effort: the next run retries the cleanup.
            let _ = self.clean_up(&restart.instance).await;
        }
        if matches!(outcome, RestartOutcome::Started | RestartOutcome::NotNeeded) {
            self.forget_should_run(&restart.instance).await;
        }
        outcome
    }

    pub(super) async fn try_restart(&self, restart: &PendingRestart) -> Result<RestartOutcome, RetryReason> {
        let (project, name) = (restart.instance.project.as_str(), restart.instance.name.as_str());
        self.wait_until_idle(project, name).await?;
        self.undo_swap(&restart.instance).await?;
        self.choose_between_lxd_copies(&restart.instance).await?;
        let there = match self.client.instance(project, name).await {
            Ok(found) => found.value,
            Err(e) if e.is_not_found() => return self.restart_renamed(restart).await,
            Err(e) => return Err(e.into()),
        };
        if uuid_of(&there).zip(restart.uuid.clone()).is_some_and(|(is, was)| is != was) {
            // The instance was deleted and another one has taken its name.
            return Ok(RestartOutcome::NotNeeded);
        }
        if restart.shutting_down && power::may_run(&there) {
            let may_stop = (self.now_s)().saturating_sub(restart.at_s) < LATE_STOP_S;
            return Ok(if may_stop { RestartOutcome::StillStopping } else { RestartOutcome::NotNeeded });
        }
        self.confirm_volume(&restart.instance, &restart.home.0).await?;
        // If the link is missing and this fails, the start reports it.
        let _ = self.volumes().link_block_volume(&there).await;
        self.start_somewhere(restart, there.location).await.map(|()| RestartOutcome::Started)
    }

    /// Handles a pending restart for an instance that is not found by name. LXD may have left the instance under a
    /// temporary name.
    pub(super) async fn restart_renamed(
        &self,
        restart: &PendingRestart,
    ) -> Result<RestartOutcome, RetryReason> {
        let Some(uuid) = &restart.uuid else { return Ok(RestartOutcome::NotNeeded) };
        let copy = match self
            .client
            .instance(&restart.instance.project, &format!("{LXD_MOVE_PREFIX}{uuid}"))
            .await
        {
            Ok(copy) => copy.value,
            // The instance was deleted.
            Err(e) if e.is_not_found() => return Ok(RestartOutcome::NotNeeded),
            Err(e) => return Err(e.into()),
        };
        let ends = [copy.location.as_str(), restart.home.0.as_str()];
        self.finish_renaming(&ends, &restart.instance, uuid).await?;
        self.confirm_volume(&restart.instance, &restart.home.0).await?;
        self.restore(&ends, &restart.instance, restart.power).await.map(|()| RestartOutcome::Started)
    }

    /// Starts an instance on the member `at`, falling back to its source.
    pub(super) async fn start_somewhere(
        &self,
        restart: &PendingRestart,
        at: String,
    ) -> Result<(), RetryReason> {
        let ends = [at.as_str(), restart.home.0.as_str()];
        let cause = match self.restore(&ends, &restart.instance, restart.power).await {
            Err(RetryReason::Failed(cause)) => cause,
            done => return done,
        };
        if at == restart.home.0 {
            return Err(RetryReason::Failed(cause));
        }
        let home = async {
            self.move_back(&ends, &restart.instance).await?;
            self.restore(&ends, &restart.instance, restart.power).await
        };
        match home.await {
            Err(RetryReason::Failed(back)) => {
                Err(MoveError::StartsNowhere { at: at.clone(), there: cause.into(), back: back.into() }
                    .into())
            }
            done => done,
        }
    }
}
