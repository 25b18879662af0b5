//! Executes the moves of one plan in dependency order, within the concurrency and bandwidth limits.

use super::{
    Clock, Event, Limits, Outcome, Summary,
    mover::{Mover, Payment, now_s},
    warm::{concerns, is_abandoned, name_of_original},
};
use crate::{
    journal::{Barred, Debt, Entry, Journal, JournalError, Past, Unfinished},
    power::Power,
    shell::{NoShell, Shell},
    snapshot::{Learned, id_of},
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use jiff::Timestamp;
use std::{
    cell::RefCell,
    collections::BTreeSet,
    time::{Duration, Instant},
};
use stead_incus::{Client, Scope, requests::instances::Detail};
use stead_placement::{
    plan::{Move, Plan},
    snapshot::InstanceId,
};
use tokio::sync::watch;

/// The period in which moves may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Opening {
    Always,
    Until(Timestamp),
    NotNow,
}

/// Interval for checking instances whose shutdown timed out.
const LOOK: Duration = Duration::from_secs(1);

/// Executes moves and records them in the journal.
pub struct Executor<'a, F> {
    mover: Mover<'a, F>,
    stop: watch::Receiver<bool>,
    /// Unix time at which this run started.
    began_s: u64,
}

impl<'a, F: Fn(Event)> Executor<'a, F> {
    /// Creates an executor that continues from the journal's `state`. Once `stop` is true, running moves finish and no
    /// new ones start. Progress is reported to `emit`.
    pub fn new(
        client: &'a Client,
        journal: Journal,
        past: &Past,
        limits: Limits,
        clock: Clock<'a>,
        stop: watch::Receiver<bool>,
        tell: F,
    ) -> Self {
        let owed = past.owed.iter().map(|debt| (debt.instance.clone(), debt.clone())).collect();
        let mover = Mover {
            client,
            journal: RefCell::new(journal),
            limits,
            clock,
            tell,
            owed: RefCell::new(owed),
            barred: RefCell::new(past.barred.clone()),
            obstructed: RefCell::default(),
            shell: &NoShell,
        };
        Self { mover, stop, began_s: now_s(clock) }
    }

    /// Enables shell access, which lets the preflight check inspect the target's disk.
    #[must_use]
    pub fn with_shell(mut self, shell: &'a dyn Shell) -> Self {
        self.mover.shell = shell;
        self
    }

    /// Finishes the moves that an earlier run started. This ignores `stop`, because their instances may be down until
    /// it completes. A move that cannot be finished now is added to [`Self::pending_restarts`] and does not block the
    /// others.
    ///
    /// # Errors
    /// Fails only if the journal cannot be written.
    pub async fn resume(&self, unfinished: Vec<Unfinished>) -> Result<Summary, JournalError> {
        let mover = &self.mover;
        let mut summary = Summary::default();
        let mut unwritten = None;
        for left in unfinished {
            (mover.tell)(Event::Begins { planned: left.planned.clone(), resumed: true });
            match mover.carry_out(left.number, &left.planned, Some(&left)).await {
                Ok(outcome) => {
                    if let Outcome::Unfinished(why) = &outcome {
                        unwritten = unwritten.or(mover.defer(&left, why).await.err());
                    }
                    mover.ended(&left.planned, &outcome);
                    summary.moves.push((left.planned, outcome));
                }
                Err(e) => unwritten = unwritten.or(Some(e)),
            }
        }
        unwritten.map_or(Ok(summary), Err)
    }

    /// Starts the instances that earlier runs left stopped. Those that still fail remain in [`Self::pending_restarts`].
    pub async fn pay(&self) -> Result<(), JournalError> {
        let debts: Vec<Debt> = self.mover.owed.borrow().values().cloned().collect();
        for debt in debts {
            self.pay_one(debt).await?;
        }
        Ok(())
    }

    /// Cleans up after abandoned copy-and-refresh moves, such as another operator's, and starts the instances that they
    /// stopped. Anything that cannot be removed yet is left for the next run.
    pub async fn tidy(&self) -> Result<(), JournalError> {
        let all = self.mover.client.list_instances(Scope::AllProjects, Detail::Settings, None).await;
        let all = all.unwrap_or_default();
        let of = |i| Some((InstanceId { name: concerns(i)?.to_owned(), ..id_of(i) }, i));
        let touched: Vec<_> = all.iter().filter_map(of).collect();
        for instance in touched.iter().map(|(id, _)| id).collect::<BTreeSet<_>>() {
            let halves = touched.iter().filter(|(id, _)| id == instance).map(|(_, i)| *i);
            let home = halves
                .clone()
                .min_by_key(|i| (i.name != name_of_original(&instance.name), i.name != instance.name));
            let home = home.filter(|_| is_abandoned(&instance.name, halves));
            if let Some(home) = home.filter(|_| !self.mover.owed.borrow().contains_key(instance)) {
                let debt = Debt {
                    instance: instance.clone(),
                    home: home.location.as_str().into(),
                    power: Power::Running,
                    uuid: None,
                    why: "its move was interrupted".to_owned(),
                    shutting_down: false,
                    at_s: now_s(self.mover.clock),
                };
                self.mover.journal.borrow_mut().write(&Entry::Owed(debt.clone()))?;
                self.mover.owed.borrow_mut().insert(instance.clone(), debt.clone());
                self.pay_one(debt).await?;
            }
            let _ = self.mover.tidy(instance).await;
        }
        Ok(())
    }

    async fn pay_one(&self, debt: Debt) -> Result<(), JournalError> {
        let still = match self.mover.pay(&debt).await? {
            Payment::Paid => None,
            Payment::Pending | Payment::Void => return Ok(()),
            Payment::Owed(why) => Some(why),
        };
        if let Some(why) = &still
            && let Some(owed) = self.mover.owed.borrow_mut().get_mut(&debt.instance)
        {
            owed.why.clone_from(why);
            owed.shutting_down = false;
        }
        (self.mover.tell)(Event::Debt { instance: debt.instance, still });
        Ok(())
    }

    /// Restarts instances that stop after their shutdown timed out. A shutdown cannot be cancelled, so this watches
    /// them for one more stop timeout.
    pub async fn catch_late_stops(&self) -> Result<(), JournalError> {
        let mover = &self.mover;
        let mut told = false;
        loop {
            let since = now_s(mover.clock).saturating_sub(mover.limits.stop_timeout.as_secs());
            let is_late = |d: &&Debt| d.shutting_down && d.at_s >= since.max(self.began_s);
            let late: Vec<Debt> = mover.owed.borrow().values().filter(is_late).cloned().collect();
            if late.is_empty() || *self.stop.borrow() {
                return Ok(());
            }
            if !std::mem::replace(&mut told, true) {
                let names: Vec<String> = late.iter().map(|d| d.instance.to_string()).collect();
                let text = format!("waiting in case {} still shuts down and has to be restarted", names.join(", "));
                (mover.tell)(Event::Waits(text));
            }
            for debt in late {
                self.pay_one(debt).await?;
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Returns the instances that should be running but are stopped, each with the reason.
    pub fn owed(&self) -> Vec<(InstanceId, String)> {
        let owed = self.mover.owed.borrow();
        let stopped = owed.values().filter(|d| !d.shutting_down);
        stopped.map(|d| (d.instance.clone(), d.why.clone())).collect()
    }

    /// Returns the instances that a target has rejected since the last call.
    pub fn obstructed(&self) -> BTreeSet<InstanceId> {
        self.mover.obstructed.take()
    }

    /// Returns the rejections that are still in effect.
    pub fn learned(&self) -> Learned {
        let barred: Vec<Barred> = self.mover.barred.borrow().clone();
        Past { barred, ..Past::default() }.learned(now_s(self.mover.clock))
    }

    /// Executes a plan. Each move starts after its prerequisites have finished and only while `window` is open. A
    /// failed move does not stop the others.
    ///
    /// # Errors
    /// Fails if the journal cannot be written. Running moves are finished first, and no new ones start.
    pub async fn run(&self, cluster: &str, plan: &Plan, opening: Opening) -> Result<Summary, JournalError> {
        if opening == Opening::NotNow {
            let left = |planned: &Move| (planned.clone(), Outcome::Left);
            return Ok(Summary { moves: plan.moves.iter().map(left).collect(), owed: Vec::new() });
        }
        let mover = &self.mover;
        let owed = mover.owed.borrow().values().cloned().collect();
        let barred = mover.barred.borrow().clone();
        mover.journal.borrow_mut().begin(cluster, plan, owed, barred, now_s(mover.clock))?;
        let began = Instant::now();
        let mut outcomes: Vec<Option<Outcome>> = vec![None; plan.moves.len()];
        let mut begun = vec![false; plan.moves.len()];
        let (mut copied_mib, mut told_rate) = (0, None);
        let mut running = FuturesUnordered::new();
        let mut unwritten = None;
        loop {
            // Skip moves that depend on capacity that a failed or skipped move was supposed to free.
            for n in 0..plan.moves.len() {
                let lost = |o: &Option<Outcome>| {
                    matches!(
                        o,
                        Some(
                            Outcome::Failed(_)
                                | Outcome::Stranded(_)
                                | Outcome::Unfinished(_)
                                | Outcome::Left
                        )
                    )
                };
                if !begun[n] && plan.moves[n].after.iter().any(|a| outcomes.get(*a).is_some_and(lost)) {
                    begun[n] = true;
                    outcomes[n] = Some(Outcome::Left);
                }
            }
            let ready = (0..plan.moves.len()).find(|n| {
                !begun[*n]
                    && plan.moves[*n].after.iter().all(|a| outcomes.get(*a).is_none_or(Option::is_some))
            });
            let stopping = *self.stop.borrow() || self.is_closed(opening) || unwritten.is_some();
            // A copy runs at full speed, so the bandwidth budget must cover all of it before it starts.
            let size = |n: usize| plan.moves[n].size_mib.unwrap_or(0);
            let due = self.due(copied_mib + ready.map_or(0, size));
            match ready {
                Some(n)
                    if !stopping && running.len() < mover.limits.at_once.max(1) && began.elapsed() >= due =>
                {
                    begun[n] = true;
                    copied_mib += size(n);
                    (mover.tell)(Event::Begins { planned: plan.moves[n].clone(), resumed: false });
                    running.push(async move { (n, mover.carry_out(n, &plan.moves[n], None).await) });
                }
                None if running.is_empty() => break,
                _ if stopping && running.is_empty() => break,
                _ => {
                    let mut stop = self.stop.clone();
                    let waits_for_rate =
                        ready.is_some() && !stopping && running.len() < mover.limits.at_once.max(1);
                    let wait = due.saturating_sub(began.elapsed());
                    if let Some(n) = ready.filter(|n| waits_for_rate && told_rate != Some(*n)) {
                        told_rate = Some(n);
                        (mover.tell)(Event::WaitsForRate { planned: plan.moves[n].clone(), wait });
                    }
                    tokio::select! {
                        Some((n, outcome)) = running.next() => match outcome {
                            Ok(outcome) => {
                                mover.ended(&plan.moves[n], &outcome);
                                outcomes[n] = Some(outcome);
                            }
                            Err(e) => unwritten = unwritten.or(Some(e)),
                        },
                        () = tokio::time::sleep(wait), if waits_for_rate => {}
                        Ok(()) = stop.changed(), if !stopping => {}
                    }
                }
            }
        }
        if let Some(e) = unwritten {
            return Err(e);
        }
        mover.journal.borrow_mut().write(&Entry::Ended { at_s: now_s(mover.clock) })?;
        let outcomes = outcomes.into_iter().map(|o| o.unwrap_or(Outcome::Left));
        Ok(Summary { moves: plan.moves.iter().cloned().zip(outcomes).collect(), owed: Vec::new() })
    }

    /// Returns whether moves may no longer start.
    pub(super) fn is_closed(&self, opening: Opening) -> bool {
        match opening {
            Opening::Always => false,
            Opening::Until(moment) => (self.mover.clock)().timestamp() >= moment,
            Opening::NotNow => true,
        }
    }

    /// Returns the time after the start of the run at which the bandwidth limit allows `copied_mib` in total.
    fn due(&self, copied_mib: u64) -> Duration {
        let rate = self.mover.limits.mib_per_s;
        rate.map_or(Duration::ZERO, |rate| Duration::from_secs_f64(copied_mib as f64 / rate.get() as f64))
    }
}
