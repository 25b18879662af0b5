//! Runs `stead-instance`'s mover with fleet's preflight check, and records its results in the journal.

use super::{
    Outcome,
    journal::{Entry, Journal, JournalError, JournalState, PendingRestart, Rejection, UnfinishedMove},
    preflight,
};
use crate::scriptlet::installed::Installed;
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};
use stead_incus::{
    Error,
    types::{Instance, Member},
};
use stead_instance::mover::{self, Begun, Caller, Ended, Mover, RestartOutcome};
use stead_placement::{plan::Move, snapshot::InstanceId};

pub(super) struct JournaledMover<'a> {
    pub mover: Mover<'a>,
    pub journal: RefCell<Journal>,
    pub pending_restarts: RefCell<BTreeMap<InstanceId, PendingRestart>>,
    pub rejections: RefCell<Vec<Rejection>>,
    /// Instances that a target has rejected and that should be replanned.
    pub rejected: RefCell<BTreeSet<InstanceId>>,
}

/// One move of a plan.
struct Step<'s, 'a> {
    run: &'s JournaledMover<'a>,
    number: usize,
    planned: &'s Move,
}

impl Caller for Step<'_, '_> {
    type Error = JournalError;

    async fn obstacle(
        &self,
        instance: &Instance,
        members: &[Member],
    ) -> Result<Result<Option<String>, Error>, JournalError> {
        let mover = &self.run.mover;
        match preflight::obstacles(mover.client, mover.shell, instance, self.planned, members).await {
            Ok(obstacles) => self.run.note_obstacles(self.planned, &obstacles).map(Ok),
            Err(error) => Ok(Err(error)),
        }
    }

    fn begin(&self, begun: &Begun) -> Result<(), JournalError> {
        let (number, at_s) = (self.number, self.run.now_s());
        self.run.write(&Entry::Begun { number, power: begun.power, uuid: begun.uuid.clone(), at_s })
    }

    async fn obstacle_in(&self, cause: &str) -> Result<Option<String>, JournalError> {
        self.run.note_failure(self.planned, cause).await
    }
}

fn route(planned: &Move) -> mover::Move {
    mover::Move::new(planned.instance.clone(), &planned.from.0, &planned.to.0)
}

fn begun(left: &UnfinishedMove) -> Begun {
    Begun { power: left.power, uuid: left.uuid.clone() }
}

impl<'a> JournaledMover<'a> {
    pub fn new(mover: Mover<'a>, journal: Journal, state: &JournalState) -> Self {
        let pending =
            state.pending_restarts.iter().map(|restart| (restart.instance.clone(), restart.clone()));
        Self {
            mover,
            journal: RefCell::new(journal),
            pending_restarts: RefCell::new(pending.collect()),
            rejections: RefCell::new(state.rejections.clone()),
            rejected: RefCell::default(),
        }
    }

    pub fn now_s(&self) -> u64 {
        (self.mover.now_s)()
    }

    pub fn write(&self, entry: &Entry) -> Result<(), JournalError> {
        self.journal.borrow_mut().write(entry)
    }

    /// Performs the move `number` of the plan. `left` is its journal entry if an earlier run started it.
    pub async fn execute(
        &self,
        number: usize,
        planned: &Move,
        left: Option<&UnfinishedMove>,
    ) -> Result<Outcome, JournalError> {
        let scriptlet = Installed::fetch(self.mover.client).await.ok().flatten();
        let route = mover::Move {
            scriptlet_checks_it: scriptlet.is_some_and(|s| s.checks_moves()),
            ..route(planned)
        };
        let pending = self.pending_restarts.borrow().get(&planned.instance).cloned();
        let step = Step { run: self, number, planned };
        let Ended { outcome, restart } =
            Box::pin(self.mover.execute(&route, left.map(begun).as_ref(), pending, &step)).await?;
        if let Some(restart) = restart {
            self.record(restart)?;
        }
        let at_s = self.now_s();
        match &outcome {
            // Without an entry, the next run resumes an unfinished move.
            Outcome::Unfinished(_) | Outcome::Stranded(_) => {}
            Outcome::Failed(cause) => self.write(&Entry::Failed { number, reason: cause.clone(), at_s })?,
            _ => {
                self.pending_restarts.borrow_mut().remove(&planned.instance);
                self.write(&Entry::Done { number, at_s })?;
            }
        }
        Ok(outcome)
    }

    /// Abandons a move that cannot be finished now, so that other moves can start. Every later run tries to start its
    /// instance.
    pub async fn defer(&self, left: &UnfinishedMove, cause: &str) -> Result<(), JournalError> {
        self.record(self.mover.defer(&route(&left.planned), &begun(left), cause).await)
    }

    pub fn record(&self, restart: PendingRestart) -> Result<(), JournalError> {
        self.pending_restarts.borrow_mut().insert(restart.instance.clone(), restart.clone());
        self.write(&Entry::RestartPending(restart))
    }

    pub async fn restart(&self, restart: &PendingRestart) -> Result<RestartOutcome, JournalError> {
        let outcome = self.mover.restart(restart).await;
        if matches!(outcome, RestartOutcome::Started | RestartOutcome::NotNeeded) {
            self.pending_restarts.borrow_mut().remove(&restart.instance);
            self.write(&Entry::RestartResolved { instance: restart.instance.clone(), at_s: self.now_s() })?;
        }
        Ok(outcome)
    }
}
