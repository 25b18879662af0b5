//! Recognises a target that rejects an instance, so that the run replans. A rejection that the API does not show in
//! advance is also written to the journal, or every later run would stop the instance to try the same target.

use super::{
    journal::{Entry, JournalError, Rejection},
    journaled::JournaledMover,
    preflight::Obstacle,
};
use crate::{
    instance::temporary::{COPY_PREFIX, LXD_MOVE_PREFIX},
    scriptlet::installed::{Installed, is_rejection},
};
use stead_core::text::excerpt;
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

/// The errors of directories, ZFS and LVM when a leftover has the name that a copy should get.
const RENAME_ERRORS: [&str; 3] = ["file exists", "dataset already exists", "already exists in volume group"];

/// The engines wrap an error of the receiving member in one of these (cmd/incusd/instance_post.go and migrate_instance.go,
/// and their LXD equivalents).
const TARGET_ERRORS: [&str; 5] = [
    "Failed migration on target",
    "Failed requesting instance create on destination",
    "Error from migration control target",
    "Error transferring instance data",
    "Failed to issue copy instance API request",
];
/// The receiving member also reports a failure of the sender, or of the connection between them.
const TRANSFER_ERRORS: [&str; 4] = ["control source", "migration source", "connection", "websocket"];
/// Limits the part of an engine error that plans repeat.
const MAX_REFUSAL_BYTES: usize = 160;

/// Returns whether an engine error shows that the target of a move is at fault.
fn is_refusal(cause: &str) -> bool {
    let mentions = |fragments: &[&str]| fragments.iter().any(|fragment| cause.contains(fragment));
    mentions(&TARGET_ERRORS) && !mentions(&TRANSFER_ERRORS)
}

/// Returns whether an engine error is caused by a leftover from an earlier move.
fn is_leftover_error(cause: &str) -> bool {
    let mentions = |fragments: &[&str]| fragments.iter().any(|fragment| cause.contains(fragment));
    mentions(&LEFTOVER_ERRORS) || mentions(&[LXD_MOVE_PREFIX, COPY_PREFIX]) && mentions(&RENAME_ERRORS)
}

impl JournaledMover<'_> {
    /// Records the rejection that the engine's error `cause` shows, if any. Returns it if it is an obstacle.
    pub(super) async fn note_failure(
        &self,
        planned: &Move,
        cause: &str,
    ) -> Result<Option<String>, JournalError> {
        let Some(constraint) = self.constraint_in(planned, cause).await else { return Ok(None) };
        self.record_rejection(planned, &constraint)?;
        self.rejected.borrow_mut().insert(planned.instance.clone());
        Ok(match constraint {
            // Unlike an obstacle, this remains a failure unless another member accepts the instance.
            Constraint::Refused(_) => None,
            constraint => Some(Obstacle::Rejected(constraint).to_string()),
        })
    }

    /// Records the rejections among the obstacles of the preflight check, and describes all of them.
    pub(super) fn note_obstacles(
        &self,
        planned: &Move,
        obstacles: &[Obstacle],
    ) -> Result<Option<String>, JournalError> {
        for obstacle in obstacles {
            if let Obstacle::Rejected(constraint @ Constraint::LeftOver(_)) = obstacle {
                self.record_rejection(planned, constraint)?;
            }
        }
        if obstacles.iter().any(Obstacle::is_target_specific) {
            self.rejected.borrow_mut().insert(planned.instance.clone());
        }
        Ok((!obstacles.is_empty())
            .then(|| Vec::from_iter(obstacles.iter().map(ToString::to_string)).join("; ")))
    }

    /// Returns the target's constraint that an engine error reveals.
    async fn constraint_in(&self, planned: &Move, cause: &str) -> Option<Constraint> {
        if is_rejection(cause) {
            Installed::fetch(self.mover.client).await.ok()??.rejection_in(cause)
        } else if is_leftover_error(cause) {
            Some(Constraint::LeftOver(PoolName(self.root_pool(planned).await)))
        } else {
            is_refusal(cause).then(|| Constraint::Refused(excerpt(cause, MAX_REFUSAL_BYTES)))
        }
    }

    /// Replaces any earlier rejection by the same target, which may have expired.
    fn record_rejection(&self, planned: &Move, constraint: &Constraint) -> Result<(), JournalError> {
        let rejection = Rejection {
            instance: planned.instance.clone(),
            member: planned.to.clone(),
            constraint: constraint.clone(),
            at_s: (self.mover.now_s)(),
        };
        self.journal.borrow_mut().write(&Entry::Rejected(rejection.clone()))?;
        let mut all = self.rejections.borrow_mut();
        all.retain(|earlier| earlier.instance != rejection.instance || earlier.member != rejection.member);
        all.push(rejection);
        Ok(())
    }

    /// Returns the pool of an instance's root disk, for use in a message.
    async fn root_pool(&self, planned: &Move) -> String {
        let (project, name) = (&planned.instance.project, &planned.instance.name);
        let instance = self.mover.client.instance(project, name).await;
        instance.as_ref().ok().and_then(|i| i.value.root_pool()).unwrap_or("default").to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_is_blamed_only_for_its_own_errors() {
        let on_target = |error: &str| is_refusal(&format!("Failed migration on target: {error}"));
        assert!(on_target("mkdir containers/web: read-only file system"));
        assert!(!on_target("Error from migration control source: read-only file system"));
        assert!(!on_target("websocket: close 1006 (abnormal closure): unexpected EOF"));
        assert!(!is_refusal("Failed deleting instance on source member: read-only file system"));
    }
}
