//! Executes the moves of one plan in dependency order, within the concurrency and bandwidth limits.

use super::{Clock, Event, Limits, Outcome, Summary, journaled::JournaledMover, now_s, peers::Peers};
use crate::{
    observe::snapshot::Rejections,
    rebalance::journal::{
        Entry, Journal, JournalError, JournalState, PendingRestart, Rejection, UnfinishedMove,
    },
    shell::Shell,
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use jiff::Timestamp;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::{Duration, Instant},
};
use stead_incus::Client;
use stead_instance::{
    mover::{Mover, RestartOutcome, Timeouts},
    service::Outages,
};
use stead_placement::{
    plan::{Move, Plan},
    snapshot::{Constraint, InstanceId, MemberName},
};
use tokio::sync::watch;

/// The period in which moves may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartWindow {
    Always,
    Until(Timestamp),
    Closed,
}

/// Interval for checking instances whose shutdown timed out.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Executes moves and records them in the journal.
pub struct Executor<'a, F> {
    mover: JournaledMover<'a>,
    limits: Limits,
    clock: Clock<'a>,
    emit: Rc<F>,
    stop: watch::Receiver<bool>,
    /// Unix time at which this run started.
    started_s: u64,
    /// The members that have refused a move in this run, each with that refusal.
    refusals: RefCell<BTreeMap<MemberName, Constraint>>,
}

impl<'a, F: Fn(Event) + 'a> Executor<'a, F> {
    /// Creates an executor that continues from the journal's `state`. Once `stop` is true, running moves finish and no
    /// new ones start. Progress is reported to `emit`.
    pub fn new(
        client: &'a Client,
        journal: Journal,
        state: &JournalState,
        limits: Limits,
        clock: Clock<'a>,
        stop: watch::Receiver<bool>,
        emit: F,
    ) -> Self {
        let emit = Rc::new(emit);
        let mut mover = Mover::new(client);
        mover.timeouts = Timeouts {
            stop: limits.stop_timeout,
            kills: false,
            server: limits.server_timeout,
            address: limits.address_timeout,
        };
        mover.now_s = Box::new(move || now_s(clock));
        mover.emit = Box::new({
            let emit = emit.clone();
            move |event| emit(event.into())
        });
        let mover = JournaledMover::new(mover, journal, state);
        Self { mover, limits, clock, emit, stop, started_s: now_s(clock), refusals: RefCell::default() }
    }

    /// Enables shell access, which allows safety copies and lets the preflight check inspect the target's disk.
    #[must_use]
    pub fn with_shell(mut self, shell: &'a dyn Shell) -> Self {
        self.mover.mover.shell = shell;
        self
    }

    #[must_use]
    pub fn with_outages(mut self, outages: Outages) -> Self {
        self.mover.mover.outages = outages;
        self
    }

    /// Finishes the moves that an earlier run started. This ignores `stop`, because the affected instances may be down
    /// until their moves are finished. A move that cannot be finished now is added to [`Self::pending_restarts`] and
    /// does not block the other moves.
    ///
    /// # Errors
    /// Fails only if the journal cannot be written.
    pub async fn resume(&self, unfinished: Vec<UnfinishedMove>) -> Result<Summary, JournalError> {
        let mover = &self.mover;
        let mut summary = Summary::default();
        let mut journal_error = None;
        for left in unfinished {
            (self.emit)(Event::Started { planned: left.planned.clone(), resumed: true });
            match mover.execute(left.number, &left.planned, Some(&left)).await {
                Ok(outcome) => {
                    if let Outcome::Unfinished(reason) = &outcome {
                        journal_error = journal_error.or(mover.defer(&left, reason).await.err());
                    }
                    self.report_finished(&left.planned, &outcome);
                    summary.moves.push((left.planned, outcome));
                }
                Err(e) => journal_error = journal_error.or(Some(e)),
            }
        }
        journal_error.map_or(Ok(summary), Err)
    }

    /// Starts the instances that earlier runs left stopped. Those that still fail remain in [`Self::pending_restarts`].
    pub async fn restart_pending(&self) -> Result<(), JournalError> {
        let restarts: Vec<PendingRestart> = self.mover.pending_restarts.borrow().values().cloned().collect();
        for restart in restarts {
            self.restart_one(restart).await?;
        }
        Ok(())
    }

    /// Cleans up after abandoned moves, including those of other operators, and starts the instances that those moves
    /// stopped. Anything that cannot be removed yet is left for the next run.
    pub async fn clean_up(&self) -> Result<(), JournalError> {
        for (instance, traces) in self.mover.mover.abandoned().await.unwrap_or_default() {
            let is_known = self.mover.pending_restarts.borrow().contains_key(&instance);
            if let Some(restart) = traces.restart.filter(|_| !is_known) {
                self.mover.record(restart.clone())?;
                self.restart_one(restart).await?;
            }
            self.mover.mover.tidy(&instance).await;
        }
        Ok(())
    }

    fn report_finished(&self, planned: &Move, outcome: &Outcome) {
        (self.emit)(Event::Finished { planned: planned.clone(), outcome: outcome.clone() });
    }

    async fn restart_one(&self, restart: PendingRestart) -> Result<(), JournalError> {
        let error = match self.mover.restart(&restart).await? {
            RestartOutcome::Started => None,
            RestartOutcome::StillStopping | RestartOutcome::NotNeeded => return Ok(()),
            RestartOutcome::Failed(reason) => Some(reason),
        };
        if let Some(reason) = &error
            && let Some(pending) = self.mover.pending_restarts.borrow_mut().get_mut(&restart.instance)
        {
            pending.reason.clone_from(reason);
            pending.shutting_down = false;
        }
        (self.emit)(Event::Restarted { instance: restart.instance, error });
        Ok(())
    }

    /// Restarts instances that stop after their shutdown request has timed out. A shutdown cannot be cancelled, so this
    /// function keeps watching such instances for a second period equal to the stop timeout.
    pub async fn restart_late_stops(&self) -> Result<(), JournalError> {
        let mover = &self.mover;
        let mut announced = false;
        loop {
            let since = now_s(self.clock).saturating_sub(self.limits.stop_timeout.as_secs());
            let is_late = |d: &&PendingRestart| d.shutting_down && d.at_s >= since.max(self.started_s);
            let late: Vec<PendingRestart> =
                mover.pending_restarts.borrow().values().filter(is_late).cloned().collect();
            if late.is_empty() || *self.stop.borrow() {
                return Ok(());
            }
            if !std::mem::replace(&mut announced, true) {
                let names: Vec<String> = late.iter().map(|d| d.instance.to_string()).collect();
                let text =
                    format!("waiting in case {} still shuts down and has to be restarted", names.join(", "));
                (self.emit)(Event::Waiting(text));
            }
            for restart in late {
                self.restart_one(restart).await?;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the instances that should be running but are stopped, each with the reason.
    pub fn pending_restarts(&self) -> Vec<(InstanceId, String)> {
        let pending = self.mover.pending_restarts.borrow();
        let stopped = pending.values().filter(|d| !d.shutting_down);
        stopped.map(|d| (d.instance.clone(), d.reason.clone())).collect()
    }

    /// Returns the instances that a target has rejected since the last call.
    pub fn take_rejected(&self) -> BTreeSet<InstanceId> {
        self.mover.rejected.take()
    }

    /// Returns the rejections that are still in effect.
    pub fn rejections(&self) -> Rejections {
        let rejections: Vec<Rejection> = self.mover.rejections.borrow().clone();
        let state = JournalState { rejections, ..JournalState::default() };
        let mut active = state.active_rejections(now_s(self.clock));
        // A plan may try a member again as a last resort, but not in the run in which it has refused.
        for ((_, member), constraint) in &mut active {
            if matches!(constraint, Constraint::Refused(_)) && self.has_refused(member) {
                *constraint = Constraint::Unfit(constraint.to_string());
            }
        }
        active
    }

    /// Returns whether `member` has refused a move in this run.
    pub(super) fn has_refused(&self, member: &MemberName) -> bool {
        self.refusals.borrow().contains_key(member)
    }

    /// Fails a move whose target has already refused another, and has it replanned. That spares the instance a restart.
    fn fail_if_refused(&self, planned: &Move) -> Option<Outcome> {
        let refusal = self.refusals.borrow().get(&planned.to).cloned()?;
        self.mover.rejected.borrow_mut().insert(planned.instance.clone());
        Some(Outcome::Failed(format!("the target {refusal}")))
    }

    /// Remembers the target of a finished move, if it has refused that move.
    fn note_refusal(&self, planned: &Move) {
        if !self.mover.rejected.borrow().contains(&planned.instance) {
            return;
        }
        let is_own = |r: &&Rejection| r.instance == planned.instance && r.member == planned.to;
        let recorded = self.mover.rejections.borrow().iter().find(is_own).map(|r| r.constraint.clone());
        if let Some(refusal @ Constraint::Refused(_)) = recorded {
            self.refusals.borrow_mut().insert(planned.to.clone(), refusal);
        }
    }

    /// Executes a plan. Each move starts after its prerequisites have finished and only while `window` is open. A
    /// failed move does not stop the others, unless it has left an instance of their spread group down. Such a group loses
    /// only one instance at a time.
    ///
    /// # Errors
    /// Fails if the journal cannot be written. Running moves are finished first, and no new ones start.
    pub async fn run(
        &self,
        cluster: &str,
        plan: &Plan,
        peers: &Peers,
        window: StartWindow,
    ) -> Result<Summary, JournalError> {
        if window == StartWindow::Closed {
            let left = |planned: &Move| (planned.clone(), Outcome::Skipped);
            return Ok(Summary {
                moves: plan.moves.iter().map(left).collect(),
                pending_restarts: Vec::new(),
            });
        }
        let mover = &self.mover;
        let pending = mover.pending_restarts.borrow().values().cloned().collect();
        let rejections = mover.rejections.borrow().clone();
        mover.journal.borrow_mut().begin(cluster, plan, pending, rejections, now_s(self.clock))?;
        let began = Instant::now();
        let mut outcomes: Vec<Option<Outcome>> = vec![None; plan.moves.len()];
        let mut begun = vec![false; plan.moves.len()];
        let (mut copied_mib, mut announced_throttle) = (0, None);
        let mut running = FuturesUnordered::new();
        let mut journal_error = None;
        // The groups in which a running move has taken an instance down, and those in which a move has left one down.
        let (mut busy, mut weakened) = (BTreeSet::new(), BTreeSet::new());
        let is_in = |groups: &BTreeSet<_>, n: usize| {
            peers.interrupted_by(&plan.moves[n]).is_some_and(|g| groups.contains(g))
        };
        loop {
            // A move that failed or was skipped did not free its capacity. Skip the moves that depend on that capacity.
            for n in 0..plan.moves.len() {
                let lost = |o: &Option<Outcome>| {
                    matches!(
                        o,
                        Some(
                            Outcome::Failed(_)
                                | Outcome::Stranded(_)
                                | Outcome::Unfinished(_)
                                | Outcome::Skipped
                        )
                    )
                };
                let lacks_room = plan.moves[n].after.iter().any(|a| outcomes.get(*a).is_some_and(lost));
                if !begun[n] && (lacks_room || is_in(&weakened, n)) {
                    begun[n] = true;
                    outcomes[n] = Some(Outcome::Skipped);
                }
            }
            let ready = (0..plan.moves.len()).find(|n| {
                !begun[*n]
                    && !is_in(&busy, *n)
                    && plan.moves[*n].after.iter().all(|a| outcomes.get(*a).is_none_or(Option::is_some))
            });
            let stopping = *self.stop.borrow() || self.is_closed(window) || journal_error.is_some();
            // A copy runs at full speed, so the bandwidth budget must cover all of it before it starts.
            let size = |n: usize| plan.moves[n].size_mib.unwrap_or(0);
            let due = self.due(copied_mib + ready.map_or(0, size));
            match ready {
                Some(n)
                    if !stopping && running.len() < self.limits.parallel.max(1) && began.elapsed() >= due =>
                {
                    begun[n] = true;
                    busy.extend(peers.interrupted_by(&plan.moves[n]).cloned());
                    copied_mib += size(n);
                    (self.emit)(Event::Started { planned: plan.moves[n].clone(), resumed: false });
                    running.push(async move {
                        match self.fail_if_refused(&plan.moves[n]) {
                            Some(outcome) => (n, Ok(outcome)),
                            None => (n, Box::pin(mover.execute(n, &plan.moves[n], None)).await),
                        }
                    });
                }
                None if running.is_empty() => break,
                _ if stopping && running.is_empty() => break,
                _ => {
                    let mut stop = self.stop.clone();
                    let waits_for_rate =
                        ready.is_some() && !stopping && running.len() < self.limits.parallel.max(1);
                    let wait = due.saturating_sub(began.elapsed());
                    if let Some(n) = ready.filter(|n| waits_for_rate && announced_throttle != Some(*n)) {
                        announced_throttle = Some(n);
                        (self.emit)(Event::Throttled { planned: plan.moves[n].clone(), wait });
                    }
                    tokio::select! {
                        Some((n, outcome)) = running.next() => match outcome {
                            Ok(outcome) => {
                                let group = peers.interrupted_by(&plan.moves[n]).and_then(|group| busy.take(group));
                                weakened.extend(group.filter(|_| matches!(outcome, Outcome::Stranded(_) | Outcome::Unfinished(_))));
                                self.note_refusal(&plan.moves[n]);
                                self.report_finished(&plan.moves[n], &outcome);
                                outcomes[n] = Some(outcome);
                            }
                            Err(e) => journal_error = journal_error.or(Some(e)),
                        },
                        () = tokio::time::sleep(wait), if waits_for_rate => {}
                        Ok(()) = stop.changed(), if !stopping => {}
                    }
                }
            }
        }
        if let Some(e) = journal_error {
            return Err(e);
        }
        mover.journal.borrow_mut().write(&Entry::Ended { at_s: now_s(self.clock) })?;
        let outcomes = outcomes.into_iter().map(|o| o.unwrap_or(Outcome::Skipped));
        Ok(Summary {
            moves: plan.moves.iter().cloned().zip(outcomes).collect(),
            pending_restarts: Vec::new(),
        })
    }

    /// Returns whether moves may no longer start.
    pub(super) fn is_closed(&self, window: StartWindow) -> bool {
        match window {
            StartWindow::Always => false,
            StartWindow::Until(moment) => (self.clock)().timestamp() >= moment,
            StartWindow::Closed => true,
        }
    }

    /// Returns how long after the start of the run the bandwidth limit allows a total of `copied_mib` to have been
    /// copied.
    fn due(&self, copied_mib: u64) -> Duration {
        let rate = self.limits.mib_per_s;
        rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(copied_mib as f64 / rate.get() as f64))
    }
}
