//! Finds where an instance is, and takes it to its target or back.

use super::{
    Event, LXD_MOVE_PREFIX, Move, MoveError, MoveState, Mover, Outcome, RetryReason, data::SpareCopy, ends,
    id, uuid_of,
};
use crate::{
    hold, power,
    power::Power,
    protection::{Access, Protection, Storage},
    service,
    temporary::COPY_PREFIX,
    unit::point,
};
use std::time::Instant;
use stead_core::engine_names::InstanceId;
use stead_core::instance::{EVACUATE, IDENTITY, UNPROVEN};
use stead_incus::{
    Dialect, Error, Feature,
    mobility::MoveRules,
    requests::instances::Move as MoveRequest,
    types::{Instance, Member},
};

/// The current location of an instance that is being moved.
pub(super) enum Location {
    /// Still on the source. Includes the cluster's members.
    AtSource(Box<Instance>, Vec<Member>),
    /// Already on the target, so the move is complete.
    AtTarget(Outcome),
}

impl<'a> Mover<'a> {
    /// Waits until the instance is idle and finds its location. If it is already on the target, restores its power
    /// state.
    pub(super) async fn find(&self, planned: &Move, state: &mut MoveState) -> Result<Location, RetryReason> {
        let (project, name) = id(planned);
        if state.power.is_some() {
            self.await_transfer(project, name).await?;
            self.await_transfer(project, &format!("{COPY_PREFIX}{name}")).await?;
        }
        self.wait_until_idle(project, name).await?;
        let members = self.online(&ends(planned)).await?;
        if state.copied {
            self.undo_incomplete_swap(&planned.instance).await.map_err(RetryReason::stranded)?;
        }
        if state.power.is_some() {
            self.choose_between_lxd_copies(&planned.instance).await?;
        }
        let now = match (self.client.instance(project, name).await, &state.uuid) {
            // LXD was interrupted while the instance had its temporary name.
            (Err(e), Some(uuid)) if e.is_not_found() => {
                self.finish_renaming(&ends(planned), &planned.instance, uuid).await?;
                self.client.instance(project, name).await?.value
            }
            (found, _) => found?.value,
        };
        let now = point::resume(self.client, now).await?;
        state.has_volumes = !now.own_volumes(|_| false).is_empty() || state.has_volumes;
        let is_another = uuid_of(&now).zip(state.uuid.as_ref()).is_some_and(|(is, was)| is != *was);
        let is_replaced =
            is_another && self.client.dialect() != Dialect::Lxd && !now.config.contains_key(IDENTITY);
        // A copy has a UUID of its own until it has taken the original's place.
        if is_replaced && !state.copied {
            return Err(MoveError::Replaced.into());
        }
        // A new move would end by turning autostart on again, although an earlier one may have damaged the volume.
        if let Some(power) = state.power.or(now.config.contains_key(UNPROVEN).then_some(Power::Stopped)) {
            self.confirm_or_give_up(planned, power).await?;
        }
        if now.location == planned.to.0 {
            if let Some(power) = state.power {
                self.start_on_target(planned, power, state).await?;
            }
            return Ok(Location::AtTarget(match state.power {
                Some(_) => state.moved(),
                None => Outcome::AlreadyThere,
            }));
        }
        if now.location != planned.from.0 {
            return Err(MoveError::Elsewhere { at: now.location, from: planned.from.clone() }.into());
        }
        if is_replaced {
            return Err(MoveError::Replaced.into());
        }
        Ok(Location::AtSource(Box::new(now), members))
    }

    /// Like [`Self::confirm_volume`], but a doubtful volume ends the move. A retry would only repeat the comparison.
    async fn confirm_or_give_up(&self, planned: &Move, power: Power) -> Result<(), RetryReason> {
        self.confirm_volume(&planned.instance, &planned.from.0).await.map_err(|reason| match reason {
            RetryReason::Failed(cause) if power == Power::Stopped => RetryReason::Undone(cause.to_string()),
            other => other.stranded(),
        })
    }

    /// Transfers the instance from its source to its target and restores its power state.
    pub(super) async fn transfer(
        &self,
        planned: &Move,
        instance: &Instance,
        (storage, protection): (&Storage, Protection),
        power: Power,
        state: &mut MoveState,
    ) -> Result<Outcome, RetryReason> {
        let to = planned.to.0.as_str();
        if power::may_run(instance) && !(protection.allows_online_move() && instance.moves_live()) {
            // This spares a copy. The check is repeated right before the stop.
            self.check_outage(instance).await?;
        }
        let cargo = Box::pin(self.load(planned, storage, instance)).await?;
        let is_online = protection.allows_online_move() && power::may_run(instance) && cargo.is_empty();
        let live = is_online && instance.moves_live();
        let refresh = is_online && Box::pin(self.uses_refresh(instance, storage)).await?;
        if power == Power::Running
            && !protection.allows_online_move()
            && Box::pin(self.replace_running(planned, storage, &cargo, state)).await?
        {
            self.start_on_target(planned, power, state).await?;
            return Ok(state.moved());
        }
        if power::may_run(instance) && !live && !refresh {
            if protection == Protection::SafetyCopy {
                Box::pin(self.check_shell(planned)).await?;
            }
            self.shut_down(planned, state).await?;
        }
        Box::pin(self.deliver(planned, &cargo)).await?;
        if live && self.client.server_info().await?.suspends_to_migrate() {
            state.down_since.get_or_insert_with(Instant::now);
        }
        let request = MoveRequest { live, refresh, ..MoveRequest::to(to) };
        state.copied |= protection == Protection::Replacement;
        let spare =
            match Box::pin(self.move_data(planned, protection, request, power == Power::Stopped)).await {
                Err(RetryReason::Failed(cause)) => {
                    return Err(self.undo_transfer(planned, power, state, cause).await);
                }
                moved => moved?,
            };
        let (project, name) = id(planned);
        let there = self.client.instance(project, name).await?.value;
        if there.location != to {
            return Err(self.undo_transfer(planned, power, state, MoveError::NotMoved(there.location)).await);
        }
        let started = self.start_on_target(planned, power, state).await;
        let outcome = state.moved();
        spare.purge().await;
        started.map(|()| outcome)
    }

    pub(super) fn access(&self, planned: &Move) -> Access {
        Access {
            has_shell: ends(planned).iter().all(|member| self.shell.reaches(member)),
            scriptlet_checks_moves: planned.scriptlet_checks_it,
        }
    }

    /// Returns whether a container asks for the engine's refresh migration, and can have it.
    async fn uses_refresh(&self, instance: &Instance, storage: &Storage) -> Result<bool, Error> {
        Ok(instance.kind != "virtual-machine"
            && instance.setting(EVACUATE) == Some("refresh-migrate")
            && self.client.has(Feature::RefreshMigration).await?
            && MoveRules::fetch(self.client, &storage.pools, &[])
                .await?
                .pool_supports_refresh(instance, &storage.pools))
    }

    /// Takes an instance's data to the target. This is the only place that starts a transfer of a stopped instance.
    async fn move_data(
        &self,
        planned: &Move,
        protection: Protection,
        request: MoveRequest,
        stays_stopped: bool,
    ) -> Result<SpareCopy<'a>, RetryReason> {
        match protection {
            Protection::Replacement => {
                self.replace_stopped(planned, stays_stopped).await.map(|()| SpareCopy::default())
            }
            _ => self.move_by_engine(planned, protection, request).await,
        }
    }

    /// Restores an instance whose transfer has failed because of `cause`. Returns the reason to report.
    async fn undo_transfer(
        &self,
        planned: &Move,
        power: Power,
        state: &MoveState,
        cause: MoveError,
    ) -> RetryReason {
        let undone = async {
            self.choose_between_lxd_copies(&planned.instance).await?;
            if let Some(uuid) = &state.uuid {
                self.restore_name(&ends(planned), &planned.instance, uuid).await?;
            }
            self.confirm_or_give_up(planned, power).await?;
            self.restore_at_source(planned, power, state).await
        };
        match Box::pin(undone).await {
            Ok(()) => RetryReason::Failed(cause),
            Err(reason) => reason.after(&cause),
        }
    }

    /// Starts an instance on its target, ends the downtime measurement, and observes that the instance runs.
    async fn restore_on_target(
        &self,
        planned: &Move,
        power: Power,
        state: &mut MoveState,
    ) -> Result<(), RetryReason> {
        if power == Power::Stopped {
            return Ok(());
        }
        let started = self.start(&ends(planned), &planned.instance, power).await?;
        if power == Power::Running && std::mem::take(&mut state.had_address) {
            self.await_address(planned).await;
        }
        state.end_downtime();
        hold::at("move-started").await;
        self.observe_running(&planned.instance, started).await?;
        if power != Power::Running || state.was_failing {
            return Ok(());
        }
        let (project, name) = id(planned);
        let on_wait = |timeout: std::time::Duration| {
            let text = format!("waiting up to {} s for the check of {}", timeout.as_secs(), planned.instance);
            (self.emit)(Event::Waiting(text));
        };
        match service::wait(self.client, &self.client.instance(project, name).await?.value, on_wait).await {
            // An outage of the target says nothing about the instance.
            Err(reason) => {
                self.daemon_pids(&ends(planned)).await.and(Err(MoveError::NotServing(reason).into()))
            }
            Ok(()) => Ok(()),
        }
    }

    /// Restores the instance's power state on its target. Moves it back if it fails to start there.
    pub(super) async fn start_on_target(
        &self,
        planned: &Move,
        power: Power,
        state: &mut MoveState,
    ) -> Result<(), RetryReason> {
        let (ends, to) = (ends(planned), &planned.to);
        // An interrupted move may have started the copy. Ask now, because even a failed start counts as a use.
        let ran_before = state.copied && self.has_run(&planned.instance).await?;
        let (cause, has_run) = match self.restore_on_target(planned, power, state).await {
            Err(RetryReason::Failed(MoveError::StoppedAtOnce)) => (MoveError::StoppedAtOnce, true),
            Err(RetryReason::Failed(cause @ MoveError::NotServing(_))) => {
                self.stop(planned).await.map_err(|reason| reason.after(&cause))?;
                (cause, true)
            }
            Err(RetryReason::Failed(cause)) => (cause, ran_before),
            Ok(()) if state.copied && !self.commit(&planned.instance).await? => {
                (MoveError::StoppedAtOnce, true)
            }
            done => return done,
        };
        (self.emit)(Event::MovingBack { planned: planned.clone(), reason: cause.to_string() });
        let (cause, from) = (format!("on {to}, {cause}"), &planned.from);
        let back = async {
            if state.copied && !has_run && self.undo_swap_after_failed_start(&planned.instance).await? {
                return Ok(());
            }
            self.move_back(&ends, &planned.instance).await
        };
        back.await.map_err(|e: RetryReason| e.after(&cause))?;
        let undone = format!("{cause}; it was moved back to {from}");
        match self.restore_at_source(planned, power, state).await {
            Ok(()) => Err(RetryReason::Undone(undone)),
            Err(reason) => Err(reason.after(&undone)),
        }
    }

    /// Completes the rename with which LXD ends a move. Falls back to [`Self::restore_name`], which copies the instance.
    pub(super) async fn finish_renaming(
        &self,
        ends: &[&str; 2],
        instance: &InstanceId,
        uuid: &str,
    ) -> Result<(), RetryReason> {
        let temporary = format!("{LXD_MOVE_PREFIX}{uuid}");
        self.wait_until_idle(&instance.project, &temporary).await?;
        let rename = self.client.rename_instance(&instance.project, &temporary, &instance.name);
        match self.run_request(ends, rename).await {
            Err(RetryReason::Failed(_)) => self.restore_name(ends, instance, uuid).await,
            done => done,
        }
    }

    /// Restores the name of an instance that LXD left under its temporary name.
    ///
    /// LXD 5.0 copies the instance under the temporary name, deletes the original and renames the copy
    /// (lxd/instance_post.go). If the rename fails, only the copy remains. This function moves the copy to the member
    /// `ends[1]`, where the original name is also free on disk.
    pub(super) async fn restore_name(
        &self,
        ends: &[&str; 2],
        instance: &InstanceId,
        uuid: &str,
    ) -> Result<(), RetryReason> {
        let InstanceId { project, name } = instance;
        match self.client.instance(project, name).await {
            Ok(_) => return Ok(()),
            Err(e) if !e.is_not_found() => return Err(e.into()),
            Err(_) => {}
        }
        let temporary = format!("{LXD_MOVE_PREFIX}{uuid}");
        self.wait_until_idle(project, &temporary).await?;
        let copy = match self.client.instance(project, &temporary).await {
            Ok(copy) => copy.value,
            Err(e) if e.is_not_found() => {
                return Err(MoveError::Deleted.into());
            }
            Err(e) => return Err(e.into()),
        };
        let named = async {
            if copy.location == ends[1] {
                return self.client.rename_instance(project, &temporary, name).await;
            }
            let home = MoveRequest {
                target: Some(ends[1].to_owned()),
                name: Some(name.clone()),
                ..MoveRequest::default()
            };
            self.client.move_instance(project, &temporary, &home).await?;
            // The move has succeeded even if this fails.
            let _ = self.client.sync_container(project, name).await;
            Ok(())
        };
        match self.run_request(ends, named).await {
            Err(RetryReason::Failed(cause)) => {
                Err(MoveError::RenameBack { name: temporary, member: copy.location, cause: cause.into() }
                    .into())
            }
            done => done,
        }
    }

    /// Moves an instance that failed to start back to the member `ends[1]`.
    pub(super) async fn move_back(&self, ends: &[&str; 2], instance: &InstanceId) -> Result<(), RetryReason> {
        let back = Move::new(instance.clone(), ends[0], ends[1]);
        let moved = async {
            self.commit_stopped(instance).await?;
            let now = self.client.instance(&instance.project, &instance.name).await?.value;
            let storage = Storage::fetch(self.client, &instance.project).await?;
            let protection = storage.protection(&now, self.access(&back)).map_err(MoveError::Unprotected)?;
            let cargo = Box::pin(self.load(&back, &storage, &now)).await?;
            Box::pin(self.deliver(&back, &cargo)).await?;
            self.move_data(&back, protection, MoveRequest::to(ends[1]), true).await?.purge().await;
            self.commit(instance).await.map(drop)
        };
        match Box::pin(moved).await {
            Err(RetryReason::Failed(cause)) => {
                Err(MoveError::MoveBack { to: ends[1].to_owned(), cause: cause.into() }.into())
            }
            moved => moved,
        }
    }
}
