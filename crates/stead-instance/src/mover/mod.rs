//! Performs a single move, starting from whatever state the instance is in.
//!
//! The steps are: locate the instance, check the move and choose its [protection](crate::protection), record its power
//! state with the caller and in the cluster, stop it if necessary, move it, restore its power state, and verify the
//! result. Every step checks the current state first, so a move can always be repeated from the beginning.
//!
//! The custom volumes go first (`cargo`). The root disk moves with the engine and a safety copy (`data`), or as a copy that
//! replaces the original (`copy`). An
//! instance that fails to start or to pass its check on its target is moved back and started on its source. If that fails too, the caller
//! gets a [`PendingRestart`].

mod abandoned;
mod busy;
mod cargo;
mod copy;
mod data;
mod error;
mod identity;
mod method;
mod power_state;
mod restart;
mod retry;
mod servers;
mod transfer;
mod types;
mod undo;
mod unproven;

pub use abandoned::Abandoned;
pub use cargo::Arrival;
pub use identity::saved_settings;
pub use method::{MoveMethod, move_method};
pub use restart::RestartOutcome;
pub use types::{Begun, Caller, Ended, Event, Move, Outcome, PendingRestart, Timeouts};

use crate::{
    hold, power,
    power::Power,
    protection::Storage,
    service::Outages,
    shell::{NoShell, Shell},
    temporary::LXD_MOVE_PREFIX,
    uuid_of,
};
use error::MoveError;
use jiff::Timestamp;
use retry::{Next, RetryBudget, RetryReason};
use std::time::{Duration, Instant};
use stead_incus::Client;
use transfer::Location;
use types::NoJournal;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct Mover<'a> {
    pub client: &'a Client,
    pub shell: &'a dyn Shell,
    pub timeouts: Timeouts,
    pub outages: Outages,
    /// Returns the current Unix time.
    pub now_s: Box<dyn Fn() -> u64 + 'a>,
    pub emit: Box<dyn Fn(Event) + 'a>,
    /// Held while a member's configuration is updated, because the engine can lose one of two concurrent updates.
    member_update: tokio::sync::Mutex<()>,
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
    /// Whether a copy of the instance may exist, possibly already under the instance's name ([`copy`]).
    pub(super) copied: bool,
    /// Whether the instance has custom volumes, of which copies may exist ([`cargo`]).
    has_volumes: bool,
    /// Whether the instance's check failed before the move, so that a failure afterwards says nothing about the target.
    was_failing: bool,
    /// The final downtime, set once the instance is running again.
    downtime: Option<Duration>,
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

impl<'a> Mover<'a> {
    /// Returns a mover without shell access, which reports no progress.
    pub fn new(client: &'a Client) -> Self {
        Self {
            client,
            shell: &NoShell,
            timeouts: Timeouts::default(),
            outages: Outages::default(),
            now_s: Box::new(|| Timestamp::now().as_second().try_into().unwrap_or(0)),
            emit: Box::new(drop),
            member_update: tokio::sync::Mutex::default(),
        }
    }

    /// Performs one move without a journal, after finishing an interrupted move of the same instance. The error continues
    /// a sentence about the instance.
    pub async fn perform(&self, planned: &Move) -> Result<(), String> {
        let traces =
            self.abandoned().await.map_err(|error| stead_os::chain(&error))?.remove(&planned.instance);
        let mut pending = None;
        if let Some(traces) = traces {
            self.tidy(&planned.instance).await;
            pending = traces.restart;
        }
        let Ok(ended) = Box::pin(self.execute(planned, None, pending, &NoJournal)).await;
        match ended.outcome {
            Outcome::Failed(cause) | Outcome::Stranded(cause) | Outcome::Unfinished(cause) => Err(cause),
            Outcome::Moved { .. } | Outcome::AlreadyThere | Outcome::Skipped => Ok(()),
        }
    }

    /// Performs one move. `begun` is the journal's entry if an earlier run started it, and `pending` is set if an earlier
    /// move left the instance stopped.
    pub async fn execute<C: Caller>(
        &self,
        planned: &Move,
        begun: Option<&Begun>,
        pending: Option<PendingRestart>,
        caller: &C,
    ) -> Result<Ended, C::Error> {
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
            has_volumes: false,
            was_failing: false,
            downtime: None,
        };
        // Box this large future, because it would otherwise make every caller's future just as large.
        let outcome = Box::pin(self.retry_until_done(planned, &mut state, caller)).await?;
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
        let outcome = match state.has_volumes && !matches!(outcome, Outcome::Unfinished(_)) {
            true => Box::pin(self.settle_after(planned, outcome)).await,
            false => outcome,
        };
        let restart = match &outcome {
            Outcome::Unfinished(_) => None,
            Outcome::Failed(cause) if state.shutting_down => {
                Some(self.pending_restart(planned, &state, pending, cause).await)
            }
            Outcome::Failed(_) if state.power.is_none() => None,
            Outcome::Stranded(cause) => Some(self.pending_restart(planned, &state, pending, cause).await),
            _ => {
                self.forget_should_run(&planned.instance).await;
                None
            }
        };
        Ok(Ended { outcome, restart })
    }

    /// Deletes the volumes that a move has made redundant. A successful move is unfinished without that.
    async fn settle_after(&self, planned: &Move, outcome: Outcome) -> Outcome {
        let mut settled = self.settle_volumes(&planned.instance).await;
        if let Err(RetryReason::Unavailable(cause)) = &settled
            && matches!(outcome, Outcome::Moved { .. })
            && self.wait_for_server(planned, cause.clone()).await.is_none()
        {
            settled = self.settle_volumes(&planned.instance).await;
        }
        match (settled, outcome) {
            (Err(reason), Outcome::Moved { .. }) => Outcome::Unfinished(format!(
                "it has moved, but its volumes are still on {} too: {}",
                planned.from,
                reason.into_message()
            )),
            (_, outcome) => outcome,
        }
    }

    /// Retries a move until it completes or its retry budget is used up.
    async fn retry_until_done<C: Caller>(
        &self,
        planned: &Move,
        state: &mut MoveState,
        caller: &C,
    ) -> Result<Outcome, C::Error> {
        let mut retries = RetryBudget::new(state.power.is_some(), &self.timeouts);
        loop {
            let reason = match self.attempt(planned, state, caller).await? {
                Ok(outcome) => return Ok(outcome),
                Err(reason) => reason,
            };
            let reason = match reason {
                // The instance may be halfway through its move.
                RetryReason::Occupied(cause) if state.power.is_some() => {
                    return Ok(Outcome::Unfinished(cause));
                }
                RetryReason::Failed(cause) => match Box::pin(caller.obstacle_in(&cause.to_string())).await? {
                    Some(obstacle) => RetryReason::Obstructed(obstacle),
                    None => RetryReason::Failed(cause),
                },
                reason => reason,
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
    async fn attempt<C: Caller>(
        &self,
        planned: &Move,
        state: &mut MoveState,
        caller: &C,
    ) -> Result<Result<Outcome, RetryReason>, C::Error> {
        let (instance, members) = match self.find(planned, state).await {
            Ok(Location::AtSource(instance, members)) => (instance, members),
            Ok(Location::AtTarget(outcome)) => return Ok(Ok(outcome)),
            Err(reason) => return Ok(Err(reason)),
        };
        // Run the preflight check before the instance is stopped and before the journal entry is written.
        state.uuid = uuid_of(&instance).or(state.uuid.take());
        let storage = match Storage::fetch(self.client, &planned.instance.project).await {
            Ok(storage) => storage,
            Err(e) => return Ok(Err(e.into())),
        };
        let protection = match Box::pin(caller.obstacle(&instance, &members)).await? {
            Ok(Some(obstacle)) => Err(obstacle),
            Ok(None) if instance.ephemeral && power::may_run(&instance) => {
                Err("it is ephemeral, so stopping it for a move would delete it".to_owned())
            }
            Ok(None) => {
                storage.protection(&instance, self.access(planned)).map_err(|refusal| refusal.to_string())
            }
            Err(e) => return Ok(Err(e.into())),
        };
        // The instance may have been started since the journal entry was written.
        state.power.take_if(|power| *power == Power::Stopped && power::is_running(&instance));
        let (power, protection) = match (state.power, protection) {
            (Some(power), Ok(protection)) => (power, protection),
            (None, Ok(protection)) => {
                let at = members.iter().find(|m| m.server_name == instance.location);
                let power = Power::of(&instance, at);
                caller.begin(&Begun { power, uuid: state.uuid.clone() })?;
                state.power = Some(power);
                (power, protection)
            }
            (None, Err(obstacle)) => return Ok(Err(RetryReason::Obstructed(obstacle))),
            // An earlier attempt may have stopped the instance.
            (Some(power), Err(obstacle)) => {
                let at_source = self.restore_at_source(planned, power, state).await;
                return Ok(Err(
                    at_source.map_or_else(RetryReason::stranded, |()| RetryReason::Obstructed(obstacle))
                ));
            }
        };
        if let Err(reason) = self.record_should_run(planned, power, state).await {
            return Ok(Err(reason));
        }
        hold::at("move-begun").await;
        Ok(Box::pin(self.transfer(planned, &instance, (&storage, protection), power, state)).await)
    }
}

/// Returns the target and the source of a move, in that order.
pub(super) fn ends(planned: &Move) -> [&str; 2] {
    [&planned.to.0, &planned.from.0]
}

/// Returns the project and name of the moved instance.
pub(super) fn id(planned: &Move) -> (&str, &str) {
    (planned.instance.project.as_str(), planned.instance.name.as_str())
}
