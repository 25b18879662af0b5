//! Lists the instances, volumes and disks that a plan deletes.

use super::{
    Plan,
    steps::{Action, Deletion, DeletionKind, StopMode},
};
use crate::plan::{desired::Desired, observed::Observed, state_disk};
use stead_core::NodeName;

impl Plan {
    /// Returns the members whose instances and volumes this plan discards. A member is included if it rejoins, is
    /// deleted without being evacuated or loses its memory, and it has no storage pool to recover the data from.
    pub(crate) fn abandoned<'a>(
        &'a self,
        desired: &'a Desired,
        observed: &'a Observed,
    ) -> impl Iterator<Item = &'a NodeName> {
        let new_cluster = self.initialises().is_some();
        let steps = self.steps.iter().filter(|_| state_disk::has_pools(self.engine));
        let nodes = steps.filter_map(move |step| match &step.action {
            Action::Delete { node } if new_cluster => Some(node),
            Action::Initialise { node } | Action::Join { node, .. } => {
                let replaced = new_cluster || matches!(step.action, Action::Join { rejoin: true, .. });
                let recovers = observed.nodes.get(node).is_some_and(|seen| seen.has_pool);
                (replaced && !recovers).then_some(node)
            }
            Action::Stop { node, mode: StopMode::Clean | StopMode::Kill, .. }
            | Action::Reboot { node, .. } => {
                let seen = observed.nodes.get(node).filter(|_| desired.power.is_some())?;
                (seen.running.is_some() && !seen.has_data_disk() && !seen.has_pool).then_some(node)
            }
            _ => None,
        });
        nodes.filter(|node| observed.members.contains(*node))
    }
}

/// Returns everything that the plan's steps delete, sorted.
pub(super) fn collect(plan: &Plan, desired: &Desired, observed: &Observed) -> Vec<Deletion> {
    let mut found = Vec::new();
    for node in plan.abandoned(desired, observed) {
        match &observed.records {
            Some(records) => found.extend(records.iter().filter(|record| record.node == *node).cloned()),
            None => found.push(Deletion {
                node: node.clone(),
                kind: DeletionKind::AllInstances,
                name: plan.engine.to_string(),
            }),
        }
    }
    for node in plan.deleted() {
        found.extend(observed.nodes.get(node).into_iter().flat_map(|seen| seen.disks(node)));
    }
    found.sort();
    found.dedup();
    found
}
