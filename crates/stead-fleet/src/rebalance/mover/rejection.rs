//! Recognises a target that rejects an instance, so that the run replans. A rejection that the API does not show in
//! advance is also written to the journal, or every later run would stop the instance to try the same target.

use super::{LXD_MOVE_PREFIX, Mover, RetryReason, id, now_s};
use crate::{
    rebalance::{
        Event,
        journal::{Entry, JournalError, Rejection},
        preflight::Obstacle,
    },
    scriptlet::installed::{Installed, is_rejection},
};
use stead_placement::{
    plan::Move,
    snapshot::{Constraint, PoolName},
};

/// Engine errors caused by a leftover volume from an earlier move (`CreateInstanceFromMigration` in
/// internal/server/storage/backend.go, and its LXD equivalent).
const LEFTOVER_ERRORS: [&str; 3] = [
    "already exists on storage but not in database",
    "exists in database but not on storage",
    "already exists on migration target storage",
];

/// Returns whether an engine error is caused by a leftover from an earlier move.
fn is_leftover_error(cause: &str) -> bool {
    LEFTOVER_ERRORS.iter().any(|l| cause.contains(l))
        || cause.contains(LXD_MOVE_PREFIX) && cause.ends_with("file exists")
}

impl<F: Fn(Event)> Mover<'_, F> {
    /// Records any rejection that `reason` shows. Returns the reason, with such a refusal converted into an obstacle.
    pub(super) async fn note_rejection(
        &self,
        planned: &Move,
        reason: RetryReason,
    ) -> Result<RetryReason, JournalError> {
        let obstacles = match reason {
            RetryReason::Failed(cause) => {
                let Some(constraint) = self.constraint_in(planned, &cause.to_string()).await else {
                    return Ok(RetryReason::Failed(cause));
                };
                self.record_rejection(planned, &constraint)?;
                vec![Obstacle::Rejected(constraint)]
            }
            RetryReason::Obstructed(obstacles) => {
                for obstacle in &obstacles {
                    if let Obstacle::Rejected(constraint @ Constraint::LeftOver(_)) = obstacle {
                        self.record_rejection(planned, constraint)?;
                    }
                }
                obstacles
            }
            other => return Ok(other),
        };
        if obstacles.iter().any(Obstacle::is_target_specific) {
            self.rejected.borrow_mut().insert(planned.instance.clone());
        }
        Ok(RetryReason::Obstructed(obstacles))
    }

    /// Returns the target's constraint that an engine error reveals.
    async fn constraint_in(&self, planned: &Move, cause: &str) -> Option<Constraint> {
        if is_rejection(cause) {
            Installed::fetch(self.client).await.ok()??.rejection_in(cause)
        } else if is_leftover_error(cause) {
            Some(Constraint::LeftOver(PoolName(self.root_pool(planned).await)))
        } else {
            None
        }
    }

    /// Replaces any earlier rejection by the same target, which may have expired.
    fn record_rejection(&self, planned: &Move, constraint: &Constraint) -> Result<(), JournalError> {
        let rejection = Rejection {
            instance: planned.instance.clone(),
            member: planned.to.clone(),
            constraint: constraint.clone(),
            at_s: now_s(self.clock),
        };
        self.journal.borrow_mut().write(&Entry::Rejected(rejection.clone()))?;
        let mut all = self.rejections.borrow_mut();
        all.retain(|earlier| earlier.instance != rejection.instance || earlier.member != rejection.member);
        all.push(rejection);
        Ok(())
    }

    /// Returns the pool of an instance's root disk, for use in a message.
    async fn root_pool(&self, planned: &Move) -> String {
        let (project, name) = id(planned);
        let instance = self.client.instance(project, name).await;
        instance.as_ref().ok().and_then(|i| i.value.root_pool()).unwrap_or("default").to_owned()
    }
}
