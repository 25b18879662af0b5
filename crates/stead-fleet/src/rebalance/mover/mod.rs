//! Performs a single move, starting from whatever state the instance is in.
//!
//! The steps are: locate the instance, run the preflight check, write the journal entry, stop the instance if
//! necessary, move it, restore its power state, and verify the result. Every step checks the current state first, so a
//! move can always be repeated from the beginning. Resuming an interrupted move works the same way, with the power
//! state taken from the journal.
//!
//! Where possible, a running container is copied before it is stopped ([`refresh`]). An instance that fails to
//! start on its target is moved back and started on its source. If that fails too, the journal records a pending
//! restart.

mod busy;
mod refresh;
mod rejection;

pub(super) use refresh::saved_settings;

use super::{Clock, Event, Limits, Outcome};
use crate::{
    instance::{power, power::Power, temporary::COPY_PREFIX},
    rebalance::{
        journal::{Entry, Journal, JournalError, PendingRestart, Rejection, UnfinishedMove},
        preflight,
        preflight::Obstacle,
    },
    shell::Shell,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};
use stead_incus::{
    Client, Dialect, Error,
    requests::instances::{Move as MoveRequest, StateAction},
    types::{Instance, InstanceState, Member},
};
use stead_model::instance::IDENTITY;
use stead_os::{chain, poll::Poller};
use stead_placement::{plan::Move, snapshot::InstanceId};

/// Maximum number of attempts if a server becomes unavailable during a move.
const MAX_ATTEMPTS: u32 = 5;
/// Number of retries when the engine refuses a resumed move. The interrupted run's last request may reach the server
/// after this run has checked the instance, in which case the two runs' requests conflict.
const RESUMED_RETRIES: u32 = 2;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for polling an instance's address. It matches the precision of the reported downtime.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Prefix of the temporary name that LXD gives an instance during a move. The instance's `volatile.uuid` follows.
const LXD_MOVE_PREFIX: &str = "lxd-move-of-";

/// Seconds for which a guest may still shut down after its stop has timed out.
const LATE_STOP_S: u64 = 600;

pub struct Mover<'a, F> {
    pub client: &'a Client,
    pub journal: RefCell<Journal>,
    pub limits: Limits,
    pub clock: Clock<'a>,
    pub emit: F,
    pub pending_restarts: RefCell<BTreeMap<InstanceId, PendingRestart>>,
    pub rejections: RefCell<Vec<Rejection>>,
    /// Instances that a target has rejected and that should be replanned.
    pub rejected: RefCell<BTreeSet<InstanceId>>,
    pub shell: &'a dyn Shell,
}

/// The state of a move that carries over between attempts.
pub(super) struct MoveState {
    /// The power state before the move, or `None` until it has been written to the journal.
    power: Option<Power>,
    /// Time at which the instance was stopped for the move.
    down_since: Option<Instant>,
    /// Whether the instance had an IPv4 address when it was stopped.
    had_address: bool,
    /// The instance's `volatile.uuid`, which LXD uses in its temporary name.
    uuid: Option<String>,
    /// Whether a shutdown was requested but has not been confirmed.
    shutting_down: bool,
    /// Whether a copy of the instance may exist, possibly already under the instance's name ([`refresh`]).
    pub(super) copied: bool,
    /// The final downtime, set once the instance is running again.
    downtime: Option<Duration>,
}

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

impl MoveState {
    fn moved(&self) -> Outcome {
        let until_now = || self.down_since.map_or(Duration::ZERO, |d| d.elapsed());
        Outcome::Moved { downtime: self.downtime.unwrap_or_else(until_now) }
    }

    /// Ends the downtime measurement.
    pub(super) fn end_downtime(&mut self) {
        let since = self.down_since;
        self.downtime = self.downtime.or_else(|| since.map(|d| d.elapsed()));
    }
}

/// The current location of an instance that is being moved.
enum Location {
    /// Still on the source. Includes the cluster's members.
    AtSource(Box<Instance>, Vec<Member>),
    /// Already on the target, so the move is complete.
    AtTarget(Outcome),
}

/// The reason why an attempt did not complete a move.
#[derive(Debug)]
pub(super) enum RetryReason {
    /// A server is unavailable or has lost its database. The state of the move must be checked again once it is back.
    Unavailable(String),
    /// The server reports the instance as busy but lists no operation. It is cleaning up after an earlier run.
    Busy(String),
    /// Another operation on the instance did not finish in time.
    Occupied(String),
    /// The engine refused the request. A retry helps only if the request conflicted with one from an earlier run.
    Refused(String),
    /// The target cannot accept the instance, which is unchanged.
    Obstructed(Vec<Obstacle>),
    /// The instance failed to start on its target and was moved back.
    Undone(String),
    /// The instance was running, is now stopped, and cannot be started.
    Stranded(String),
}

impl From<Error> for RetryReason {
    fn from(error: Error) -> Self {
        match error {
            Error::Connect { .. }
            | Error::Http { .. }
            | Error::Timeout { .. }
            | Error::OutcomeUnknown { .. } => Self::Unavailable(chain(&error)),
            Error::Api { code, .. } if code >= 500 => Self::Unavailable(chain(&error)),
            offline if offline.is_offline() => Self::Unavailable(chain(&offline)),
            busy if busy.is_busy() => Self::Busy(chain(&busy)),
            other => Self::Refused(chain(&other)),
        }
    }
}

/// The action to take after a failed attempt.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// Retry after a pause.
    Retry,
    /// Retry when the servers are available again.
    WaitForServers(String),
    /// Give up with this outcome.
    End(Outcome),
}

/// The remaining retries of a move.
#[derive(Debug)]
struct RetryBudget {
    outages: u32,
    refusals_left: u32,
    busy_since: Option<Instant>,
    busy_timeout: Duration,
}

impl RetryBudget {
    fn new(resumed: bool, limits: &Limits) -> Self {
        let refusals_left = if resumed { RESUMED_RETRIES } else { 0 };
        Self { outages: 0, refusals_left, busy_since: None, busy_timeout: limits.server_timeout }
    }

    fn next(&mut self, reason: RetryReason, now: Instant) -> Next {
        match reason {
            RetryReason::Busy(cause) => {
                let since = *self.busy_since.get_or_insert(now);
                match now.duration_since(since) > self.busy_timeout {
                    true => Next::End(Outcome::Unfinished(cause)),
                    false => Next::Retry,
                }
            }
            RetryReason::Unavailable(cause) => {
                self.outages += 1;
                match self.outages == MAX_ATTEMPTS {
                    true => Next::End(Outcome::Unfinished(format!(
                        "a server became unavailable {MAX_ATTEMPTS} times: {cause}"
                    ))),
                    false => Next::WaitForServers(cause),
                }
            }
            RetryReason::Refused(_) if self.refusals_left > 0 => {
                self.refusals_left -= 1;
                Next::Retry
            }
            RetryReason::Refused(cause) => Next::End(Outcome::Failed(cause)),
            RetryReason::Obstructed(obstacles) => {
                let all: Vec<String> = obstacles.iter().map(ToString::to_string).collect();
                Next::End(Outcome::Failed(all.join("; ")))
            }
            RetryReason::Undone(cause) | RetryReason::Occupied(cause) => Next::End(Outcome::Failed(cause)),
            RetryReason::Stranded(cause) => Next::End(Outcome::Stranded(cause)),
        }
    }
}

/// Returns the current Unix time.
pub fn now_s(clock: Clock<'_>) -> u64 {
    clock().timestamp().as_second().try_into().unwrap_or(0)
}

impl<F: Fn(Event)> Mover<'_, F> {
    pub fn report_finished(&self, planned: &Move, outcome: &Outcome) {
        (self.emit)(Event::Finished { planned: planned.clone(), outcome: outcome.clone() });
    }

    /// Performs one move and records it in the journal. `begun` is the journal entry if an earlier run started the
    /// move.
    pub async fn execute(
        &self,
        number: usize,
        planned: &Move,
        begun: Option<&UnfinishedMove>,
    ) -> Result<Outcome, JournalError> {
        // If an earlier move left the instance stopped, start it after this move.
        let pending = self.pending_restarts.borrow().get(&planned.instance).cloned();
        // Ignore the pending restart if the instance has been started in the meantime.
        let (project, name) = id(planned);
        let runs = pending.is_some()
            && self.client.instance(project, name).await.is_ok_and(|now| power::may_run(&now.value));
        let left = pending.as_ref().filter(|_| !runs).map(|restart| restart.power);
        let power = begun.map(|b| b.power).or(left);
        let uuid =
            begun.and_then(|b| b.uuid.clone()).or(pending.as_ref().and_then(|restart| restart.uuid.clone()));
        let mut state = MoveState {
            power,
            down_since: None,
            had_address: false,
            uuid,
            shutting_down: false,
            copied: begun.is_some() || pending.is_some(),
            downtime: None,
        };
        // Box this large future, because it would otherwise make every caller's future just as large.
        let outcome = Box::pin(self.retry_until_done(number, planned, &mut state)).await?;
        let outcome = match outcome {
            Outcome::Failed(cause) => match Box::pin(self.start_after_failure(planned, &state)).await {
                Ok(()) => Outcome::Failed(cause),
                Err(reason) => Outcome::Stranded(format!("{cause}; {}", reason.into_message())),
            },
            other => other,
        };
        if state.copied && matches!(outcome, Outcome::Failed(_) | Outcome::Stranded(_)) {
            // Best effort: the next run retries the cleanup.
            let _ = self.clean_up(&planned.instance).await;
        }
        let at_s = now_s(self.clock);
        match &outcome {
            // Write no entry, so that the next run resumes the move.
            Outcome::Unfinished(_) => {}
            Outcome::Failed(cause) => {
                if state.shutting_down {
                    self.add_pending_restart(planned, &state, pending, cause).await?;
                }
                self.journal.borrow_mut().write(&Entry::Failed { number, reason: cause.clone(), at_s })?;
            }
            Outcome::Stranded(cause) => self.add_pending_restart(planned, &state, pending, cause).await?,
            _ => {
                self.pending_restarts.borrow_mut().remove(&planned.instance);
                self.journal.borrow_mut().write(&Entry::Done { number, at_s })?;
            }
        }
        Ok(outcome)
    }

    /// Starts an instance that a failed move left stopped, regardless of which step failed.
    async fn start_after_failure(&self, planned: &Move, state: &MoveState) -> Result<(), RetryReason> {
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

    /// Abandons a move that cannot be finished now, so that other moves can start. A pending restart is recorded for
    /// the instance, and every later run tries to start it.
    pub async fn defer(&self, left: &UnfinishedMove, cause: &str) -> Result<(), JournalError> {
        let (instance, home) = (left.planned.instance.clone(), left.planned.from.clone());
        // LXD changes the UUID when a move succeeds, so the UUID identifies only an instance that still has its
        // temporary name.
        let has_name = self.client.instance(&instance.project, &instance.name).await;
        let lost_name = has_name.is_err_and(|e| e.is_not_found());
        let uuid = left.uuid.clone().filter(|_| lost_name || self.client.dialect() != Dialect::Lxd);
        let (power, cause, at_s) = (left.power, cause.to_owned(), now_s(self.clock));
        self.record(PendingRestart { instance, home, power, uuid, reason: cause, shutting_down: false, at_s })
    }

    /// Records a pending restart for the instance.
    async fn add_pending_restart(
        &self,
        planned: &Move,
        state: &MoveState,
        pending: Option<PendingRestart>,
        cause: &str,
    ) -> Result<(), JournalError> {
        self.record(self.pending_restart(planned, state, pending, cause).await)
    }

    fn record(&self, restart: PendingRestart) -> Result<(), JournalError> {
        self.pending_restarts.borrow_mut().insert(restart.instance.clone(), restart.clone());
        self.journal.borrow_mut().write(&Entry::RestartPending(restart))
    }

    async fn pending_restart(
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
            at_s: now_s(self.clock),
        }
    }

    /// Starts an instance that was left stopped, either on its current member or back on its source.
    pub async fn restart(&self, restart: &PendingRestart) -> Result<RestartOutcome, JournalError> {
        // Do not wait for an unavailable server, because that would hold up the rest of the run.
        let outcome = Box::pin(self.try_restart(restart))
            .await
            .unwrap_or_else(|reason| RestartOutcome::Failed(reason.into_message()));
        if outcome == RestartOutcome::Started {
            // Best effort: the next run retries the cleanup.
            let _ = self.clean_up(&restart.instance).await;
        }
        if matches!(outcome, RestartOutcome::Started | RestartOutcome::NotNeeded) {
            self.pending_restarts.borrow_mut().remove(&restart.instance);
            let paid = Entry::RestartResolved { instance: restart.instance.clone(), at_s: now_s(self.clock) };
            self.journal.borrow_mut().write(&paid)?;
        }
        Ok(outcome)
    }

    async fn try_restart(&self, restart: &PendingRestart) -> Result<RestartOutcome, RetryReason> {
        let (project, name) = (restart.instance.project.as_str(), restart.instance.name.as_str());
        self.wait_until_idle(project, name).await?;
        self.undo_swap(&restart.instance).await?;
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
            let may_stop = now_s(self.clock).saturating_sub(restart.at_s) < LATE_STOP_S;
            return Ok(if may_stop { RestartOutcome::StillStopping } else { RestartOutcome::NotNeeded });
        }
        self.start_somewhere(restart, there.location).await.map(|()| RestartOutcome::Started)
    }

    /// Handles a pending restart for an instance that is not found by name. LXD may have left the instance under a
    /// temporary name.
    async fn restart_renamed(&self, restart: &PendingRestart) -> Result<RestartOutcome, RetryReason> {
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
        self.restore_name(&ends, &restart.instance, uuid).await?;
        self.restore(&ends, &restart.instance, restart.power).await.map(|()| RestartOutcome::Started)
    }

    /// Starts an instance on the member `at`, falling back to its source.
    async fn start_somewhere(&self, restart: &PendingRestart, at: String) -> Result<(), RetryReason> {
        let ends = [at.as_str(), restart.home.0.as_str()];
        let cause = match self.restore(&ends, &restart.instance, restart.power).await {
            Err(RetryReason::Refused(cause)) => cause,
            done => return done,
        };
        if at == restart.home.0 {
            return Err(RetryReason::Refused(cause));
        }
        let home = async {
            self.move_back(&ends, &restart.instance).await?;
            self.restore(&ends, &restart.instance, restart.power).await
        };
        match home.await {
            Err(RetryReason::Refused(back)) => Err(RetryReason::Refused(format!("on {at}, {cause}; {back}"))),
            done => done,
        }
    }

    /// Retries a move until it completes or its retry budget is used up.
    async fn retry_until_done(
        &self,
        number: usize,
        planned: &Move,
        state: &mut MoveState,
    ) -> Result<Outcome, JournalError> {
        let mut retries = RetryBudget::new(state.power.is_some(), &self.limits);
        loop {
            let reason = match self.attempt(number, planned, state).await? {
                Ok(outcome) => return Ok(outcome),
                Err(reason) => reason,
            };
            let reason = match reason {
                // The instance may be halfway through its move.
                RetryReason::Occupied(cause) if state.power.is_some() => {
                    return Ok(Outcome::Unfinished(cause));
                }
                reason => Box::pin(self.note_rejection(planned, reason)).await?,
            };
            match retries.next(reason, Instant::now()) {
                Next::Retry => tokio::time::sleep(RETRY_INTERVAL).await,
                Next::WaitForServers(cause) => {
                    if let Some(outcome) = self.wait_for_server(planned, cause).await {
                        return Ok(outcome);
                    }
                }
                Next::End(outcome) => return Ok(outcome),
            }
        }
    }

    /// Makes one attempt at a move. The outer error aborts the run, because no move may start without the journal.
    async fn attempt(
        &self,
        number: usize,
        planned: &Move,
        state: &mut MoveState,
    ) -> Result<Result<Outcome, RetryReason>, JournalError> {
        let (instance, members) = match self.find(planned, state).await {
            Ok(Location::AtSource(instance, members)) => (instance, members),
            Ok(Location::AtTarget(outcome)) => return Ok(Ok(outcome)),
            Err(reason) => return Ok(Err(reason)),
        };
        // Run the preflight check before the instance is stopped and before the journal entry is written.
        state.uuid = uuid_of(&instance).or(state.uuid.take());
        let obstacles = preflight::obstacles(self.client, self.shell, &instance, planned, &members);
        let obstacles = match obstacles.await {
            Ok(obstacles) => obstacles,
            Err(e) => return Ok(Err(e.into())),
        };
        // The instance may have been started since the journal entry was written.
        state.power.take_if(|power| *power == Power::Stopped && power::is_running(&instance));
        let power = match state.power {
            Some(power) => power,
            None if !obstacles.is_empty() => return Ok(Err(RetryReason::Obstructed(obstacles))),
            None => {
                let at = members.iter().find(|m| m.server_name == instance.location);
                let power = Power::of(&instance, at);
                let (uuid, at_s) = (state.uuid.clone(), now_s(self.clock));
                self.journal.borrow_mut().write(&Entry::Begun { number, power, uuid, at_s })?;
                state.power = Some(power);
                power
            }
        };
        if !obstacles.is_empty() {
            // An earlier attempt may have stopped the instance.
            let at_source = self.restore_at_source(planned, power, state).await;
            return Ok(Err(
                at_source.map_or_else(RetryReason::stranded, |()| RetryReason::Obstructed(obstacles))
            ));
        }
        Ok(self.transfer(planned, &instance, power, state).await)
    }

    /// Waits until the instance is idle and finds its location. If it is already on the target, restores its power
    /// state.
    async fn find(&self, planned: &Move, state: &mut MoveState) -> Result<Location, RetryReason> {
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
        let now = match (self.client.instance(project, name).await, &state.uuid) {
            // LXD was interrupted while the instance had its temporary name.
            (Err(e), Some(uuid)) if e.is_not_found() => {
                self.restore_name(&ends(planned), &planned.instance, uuid).await?;
                self.client.instance(project, name).await?.value
            }
            (found, _) => found?.value,
        };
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
            let cause = format!("it is now on {}, not on {}", now.location, planned.from);
            return Err(RetryReason::Refused(cause));
        }
        let is_another = uuid_of(&now).zip(state.uuid.as_ref()).is_some_and(|(is, was)| is != *was);
        if is_another && self.client.dialect() != Dialect::Lxd && !now.config.contains_key(IDENTITY) {
            return Err(RetryReason::Refused(
                "it was deleted, and another instance has taken its name".into(),
            ));
        }
        Ok(Location::AtSource(Box::new(now), members))
    }

    /// Transfers the instance from its source to its target and restores its power state.
    async fn transfer(
        &self,
        planned: &Move,
        instance: &Instance,
        power: Power,
        state: &mut MoveState,
    ) -> Result<Outcome, RetryReason> {
        let to = planned.to.0.as_str();
        let (live, refresh) = Box::pin(preflight::online_methods(self.client, instance)).await?;
        if power == Power::Running && !live && !refresh && self.replace_with_copy(planned, state).await? {
            self.start_on_target(planned, power, state).await?;
            return Ok(state.moved());
        }
        if power::may_run(instance) && !live && !refresh {
            self.shut_down(planned, state).await?;
        }
        if live && self.client.server_info().await?.suspends_to_migrate() {
            state.down_since.get_or_insert_with(Instant::now);
        }
        let moved = self.move_to(&ends(planned), &planned.instance, to, (live, refresh)).await;
        match moved {
            Err(RetryReason::Refused(cause)) => {
                let undone = async {
                    if let Some(uuid) = &state.uuid {
                        self.restore_name(&ends(planned), &planned.instance, uuid).await?;
                    }
                    self.restore_at_source(planned, power, state).await
                };
                undone.await.map_err(|e| e.after(&cause))?;
                return Err(RetryReason::Refused(cause));
            }
            moved => moved?,
        }
        let (project, name) = id(planned);
        let there = self.client.instance(project, name).await?.value;
        if there.location != to {
            let cause =
                format!("the server reported a successful move, but the instance is on {}", there.location);
            self.restore_at_source(planned, power, state).await.map_err(|e| e.after(&cause))?;
            return Err(RetryReason::Refused(cause));
        }
        self.start_on_target(planned, power, state).await?;
        Ok(state.moved())
    }

    /// Restores the instance's power state on its target. Moves it back if it fails to start there.
    async fn start_on_target(
        &self,
        planned: &Move,
        power: Power,
        state: &mut MoveState,
    ) -> Result<(), RetryReason> {
        let (ends, to) = (ends(planned), &planned.to);
        // An interrupted move may have started the copy. Ask now, because even a failed start counts as a use.
        let ran_before = state.copied && self.has_run(&planned.instance).await?;
        let started = self.restore(&ends, &planned.instance, power).await;
        if started.is_ok() && power == Power::Running && std::mem::take(&mut state.had_address) {
            self.await_address(planned).await;
        }
        let (cause, has_run) = match started {
            Err(RetryReason::Refused(cause)) => (cause, ran_before),
            Ok(()) if state.copied && !self.commit(&planned.instance, Some(state)).await? => {
                ("it stopped right after starting".to_owned(), true)
            }
            done => return done,
        };
        (self.emit)(Event::MovingBack { planned: planned.clone(), reason: cause.clone() });
        let (cause, from) = (format!("on {to}, {cause}"), &planned.from);
        let back = async {
            if state.copied && !has_run && self.undo_swap_after_failed_start(&planned.instance).await? {
                return Ok(());
            }
            self.move_back(&ends, &planned.instance).await?;
            // Keep the copy and delete the original, because only the copy has the data that the instance wrote on the
            // target.
            if state.copied { self.delete_original(&planned.instance).await } else { Ok(()) }
        };
        back.await.map_err(|e: RetryReason| e.after(&cause))?;
        let undone = format!("{cause}; it was moved back to {from}");
        match self.restore_at_source(planned, power, state).await {
            Ok(()) => Err(RetryReason::Undone(undone)),
            Err(reason) => Err(reason.after(&undone)),
        }
    }

    /// Waits until a started instance has an IPv4 address, since it is unreachable for its clients until then.
    async fn await_address(&self, planned: &Move) {
        let ((project, name), after) = (id(planned), self.limits.address_timeout);
        let poller = Poller::new(after, ADDRESS_POLL_INTERVAL);
        // If the server is unavailable or the instance has stopped, the next step reports it.
        while let Ok(state) = self.client.instance_state(project, name).await
            && state.status == "Running"
            && !has_address(&state)
        {
            if !poller.wait().await {
                return (self.emit)(Event::AddressTimeout { planned: planned.clone(), after });
            }
        }
    }

    /// Restores the name of an instance that LXD left under its temporary name.
    ///
    /// LXD 5.0 copies the instance under the temporary name, deletes the original and renames the copy
    /// (lxd/instance_post.go). If the rename fails, only the copy remains. This function moves the copy to the member
    /// `ends[1]`, where the original name is also free on disk.
    async fn restore_name(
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
                return Err(RetryReason::Refused("it no longer exists".into()));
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
            self.client.move_instance(project, &temporary, &home).await.map(drop)
        };
        match self.run_request(ends, named).await {
            Err(RetryReason::Refused(cause)) => Err(RetryReason::Refused(format!(
                "it is named {temporary} on {} and cannot be renamed back: {cause}",
                copy.location
            ))),
            done => done,
        }
    }

    /// Moves an instance that failed to start back to the member `ends[1]`.
    async fn move_back(&self, ends: &[&str; 2], instance: &InstanceId) -> Result<(), RetryReason> {
        let moved = self.move_to(ends, instance, ends[1], (false, false)).await;
        match moved {
            Err(RetryReason::Refused(cause)) => {
                Err(RetryReason::Refused(format!("it cannot be moved back to {}: {cause}", ends[1])))
            }
            moved => moved,
        }
    }

    /// Restores the power state of an instance that was not moved. An instance that was stopped by an evacuation stays
    /// stopped.
    async fn restore_at_source(
        &self,
        planned: &Move,
        power: Power,
        state: &MoveState,
    ) -> Result<(), RetryReason> {
        if self.was_stopped_by_evacuation(planned, state).await? {
            return Ok(());
        }
        self.restore(&ends(planned), &planned.instance, power).await
    }

    /// Returns whether the instance is stopped because its source is evacuated rather than because of this move.
    async fn was_stopped_by_evacuation(
        &self,
        planned: &Move,
        state: &MoveState,
    ) -> Result<bool, RetryReason> {
        if state.down_since.is_some() {
            return Ok(false);
        }
        let members = self.online(&ends(planned)).await?;
        Ok(members.iter().any(|m| m.server_name == planned.from.0 && power::is_evacuated(m)))
    }

    async fn move_to(
        &self,
        ends: &[&str; 2],
        instance: &InstanceId,
        to: &str,
        (live, refresh): (bool, bool),
    ) -> Result<(), RetryReason> {
        let request = MoveRequest { target: Some(to.to_owned()), live, refresh, ..MoveRequest::default() };
        self.run_request(ends, self.client.move_within_group(&instance.project, &instance.name, &request))
            .await
    }

    /// Stops an instance for its move and starts the downtime measurement.
    pub(super) async fn shut_down(&self, planned: &Move, state: &mut MoveState) -> Result<(), RetryReason> {
        if state.down_since.is_none() {
            let (project, name) = id(planned);
            state.had_address = has_address(&self.client.instance_state(project, name).await?);
            state.down_since = Some(Instant::now());
        }
        // This flag is cleared only once the instance is confirmed to have stopped.
        state.shutting_down = true;
        self.stop(planned).await?;
        state.shutting_down = false;
        Ok(())
    }

    async fn stop(&self, planned: &Move) -> Result<(), RetryReason> {
        let (project, name) = id(planned);
        let timeout = self.limits.stop_timeout;
        // Unfreeze the instance first, because a frozen init process cannot shut down. With cgroup v1, Incus 6.0 would
        // leave the instance frozen while reporting it as running.
        if self.status(&planned.instance).await? == "Frozen" {
            let thaw = self.client.set_instance_state(project, name, StateAction::Unfreeze, timeout);
            self.run_request(&ends(planned), thaw).await?;
        }
        let stop = self.client.set_instance_state(project, name, StateAction::Stop, timeout);
        match self.run_request(&ends(planned), stop).await {
            // The instance may have stopped despite the error.
            Err(RetryReason::Refused(cause)) if self.status(&planned.instance).await? != "Stopped" => {
                let seconds = timeout.as_secs();
                Err(RetryReason::Refused(format!(
                    "it did not stop within {seconds} s and is still running: {cause}"
                )))
            }
            Err(RetryReason::Refused(_)) => Ok(()),
            other => other,
        }
    }

    async fn status(&self, instance: &InstanceId) -> Result<String, RetryReason> {
        Ok(self.client.instance(&instance.project, &instance.name).await?.value.status)
    }

    /// Restores an instance's power state on its current member.
    async fn restore(
        &self,
        ends: &[&str; 2],
        instance: &InstanceId,
        power: Power,
    ) -> Result<(), RetryReason> {
        if power == Power::Stopped {
            return Ok(());
        }
        if self.status(instance).await? == "Stopped" {
            self.set(ends, instance, StateAction::Start, "it failed to start").await?;
        }
        if power == Power::Frozen && self.status(instance).await? != "Frozen" {
            self.set(ends, instance, StateAction::Freeze, "it is running but cannot be frozen").await?;
        }
        Ok(())
    }

    async fn set(
        &self,
        ends: &[&str; 2],
        instance: &InstanceId,
        action: StateAction,
        fails: &str,
    ) -> Result<(), RetryReason> {
        let (project, name) = (instance.project.as_str(), instance.name.as_str());
        let set = async {
            if action != StateAction::Start {
                return self.client.set_instance_state(project, name, action, Duration::ZERO).await;
            }
            let stateful = self.client.instance(project, name).await?.value.stateful;
            self.client.start_instance(project, name, stateful).await
        };
        match self.run_request(ends, set).await {
            Err(RetryReason::Refused(cause)) => match self.status(instance).await?.as_str() {
                // The instance reached the requested state despite the error.
                "Running" if action == StateAction::Start => Ok(()),
                "Frozen" if action == StateAction::Freeze => Ok(()),
                _ => Err(RetryReason::Refused(format!("{fails}: {cause}"))),
            },
            other => other,
        }
    }

    /// Runs a request and classifies its error. If the source or target daemon restarted during the request, a refusal
    /// counts as an outage. This is because a restarted daemon reports its lost operations with many different errors.
    pub(super) async fn run_request<T>(
        &self,
        ends: &[&str; 2],
        what: impl Future<Output = Result<T, Error>>,
    ) -> Result<(), RetryReason> {
        let before = self.daemon_pids(ends).await?;
        let classify = |error: Error| match error {
            // The engines return 500 for many requests that they will never accept.
            Error::Api { code: 500, .. } if error.is_permanent() && !error.is_not_ready() => {
                RetryReason::Refused(chain(&error))
            }
            other => other.into(),
        };
        match what.await.map_err(classify) {
            Err(RetryReason::Refused(cause)) if self.daemon_pids(ends).await? != before => {
                Err(RetryReason::Unavailable(cause))
            }
            done => done.map(drop),
        }
    }

    /// Returns the PIDs of the source and target daemons, which change on a restart. A member that responds but is
    /// listed as offline counts as unavailable, because the cluster refuses moves until its next heartbeat.
    async fn daemon_pids(&self, ends: &[&str; 2]) -> Result<[i64; 2], RetryReason> {
        self.online(ends).await?;
        let pid = async |member: &str| match self.client.member_server(member).await {
            Ok(server) => Ok(server.environment.server_pid),
            // The request is forwarded by another member, so any error means that the queried member is unavailable.
            Err(e) => Err(RetryReason::Unavailable(chain(&e))),
        };
        Ok([pid(ends[0]).await?, pid(ends[1]).await?])
    }

    /// Returns the cluster's members, or fails if the source or the target is offline.
    async fn online(&self, ends: &[&str; 2]) -> Result<Vec<Member>, RetryReason> {
        let members = self.client.members().await?;
        let is_end = |m: &&Member| ends.contains(&m.server_name.as_str());
        match members.iter().filter(is_end).find(|m| m.status == "Offline") {
            Some(m) => Err(RetryReason::Unavailable(format!("{} is offline: {}", m.server_name, m.message))),
            None => Ok(members),
        }
    }

    /// Waits until both members of a move respond and the instance can be queried. Returns the move's outcome on a
    /// timeout.
    async fn wait_for_server(&self, planned: &Move, mut cause: String) -> Option<Outcome> {
        (self.emit)(Event::ServerUnavailable(cause.clone()));
        let timeout = self.limits.server_timeout;
        let poller = Poller::new(timeout, RETRY_INTERVAL);
        while poller.wait().await {
            let available = async {
                self.daemon_pids(&ends(planned)).await?;
                self.status(&planned.instance).await
            };
            let Err(RetryReason::Unavailable(latest)) = available.await else { return None };
            cause = latest;
        }
        Some(Outcome::Unfinished(format!("no response for {} s: {cause}", timeout.as_secs())))
    }
}

impl RetryReason {
    fn into_message(self) -> String {
        match self {
            Self::Unavailable(cause)
            | Self::Busy(cause)
            | Self::Occupied(cause)
            | Self::Refused(cause)
            | Self::Undone(cause)
            | Self::Stranded(cause) => cause,
            Self::Obstructed(obstacles) => {
                obstacles.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
            }
        }
    }

    /// Converts a refusal into `Stranded`. Use this for a request that should have started the instance.
    pub(super) fn stranded(self) -> Self {
        match self {
            Self::Refused(cause) => Self::Stranded(cause),
            other => other,
        }
    }

    /// Like [`Self::stranded`], but prefixes the message with an earlier failure.
    fn after(self, first: &str) -> Self {
        match self.stranded() {
            Self::Stranded(cause) => Self::Stranded(format!("{first}; {cause}")),
            other => other,
        }
    }
}

/// Returns the target and the source of a move, in that order.
pub(super) fn ends(planned: &Move) -> [&str; 2] {
    [&planned.to.0, &planned.from.0]
}

/// Returns whether an instance has a global IPv4 address. IPv6 addresses are ignored, because the kernel configures
/// them automatically before any service runs.
fn has_address(state: &InstanceState) -> bool {
    state.network.values().flat_map(|n| &n.addresses).any(|a| a.family == "inet" && a.scope == "global")
}

fn uuid_of(instance: &Instance) -> Option<String> {
    instance.config.get("volatile.uuid").cloned()
}

/// Returns the project and name of the moved instance.
pub(super) fn id(planned: &Move) -> (&str, &str) {
    (planned.instance.project.as_str(), planned.instance.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_budget_runs_out() {
        let limits = Limits { server_timeout: Duration::from_secs(10), ..Limits::default() };
        let (now, cause) = (Instant::now(), || "why".to_owned());
        let mut new = RetryBudget::new(false, &limits);
        assert_eq!(new.next(RetryReason::Refused(cause()), now), Next::End(Outcome::Failed(cause())));
        for _ in 1..MAX_ATTEMPTS {
            assert_eq!(new.next(RetryReason::Unavailable(cause()), now), Next::WaitForServers(cause()));
        }
        assert!(matches!(
            new.next(RetryReason::Unavailable(cause()), now),
            Next::End(Outcome::Unfinished(_))
        ));

        let mut resumed = RetryBudget::new(true, &limits);
        for _ in 0..RESUMED_RETRIES {
            assert_eq!(resumed.next(RetryReason::Refused(cause()), now), Next::Retry);
        }
        assert_eq!(resumed.next(RetryReason::Refused(cause()), now), Next::End(Outcome::Failed(cause())));

        let mut busy = RetryBudget::new(false, &limits);
        for s in [0, 5, 10] {
            assert_eq!(busy.next(RetryReason::Busy(cause()), now + Duration::from_secs(s)), Next::Retry);
        }
        let late = now + Duration::from_secs(11);
        assert_eq!(busy.next(RetryReason::Busy(cause()), late), Next::End(Outcome::Unfinished(cause())));
    }
}
