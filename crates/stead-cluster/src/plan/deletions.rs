//! What a plan deletes, by name.

use super::steps::{Action, Plan};
use crate::{machines::state_disk, observe::Observed};
use serde::{Deserialize, Serialize};
use std::fmt;
use stead_model::NodeName;

/// One thing that cannot be brought back after the plan has run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Deletion {
    /// The node that has it.
    pub node: NodeName,
    /// What it is.
    pub kind: DeletionKind,
    /// `[PROJECT/]INSTANCE`, `[PROJECT/]POOL/VOLUME`, the name of a disk, or the name of the engine.
    pub name: String,
}

/// The kinds of things that a plan can delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeletionKind {
    /// An instance of Incus or LXD, with its snapshots.
    Instance,
    /// A custom storage volume.
    Volume,
    /// A disk of the node, with everything on it.
    Disk,
    /// All instances and volumes of the node. Their names are unknown, because the engine's database does not answer.
    AllInstances,
}

impl fmt::Display for Deletion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name.escape_debug();
        match self.kind {
            DeletionKind::Instance => write!(f, "instance {name}"),
            DeletionKind::Volume => write!(f, "volume {name}"),
            DeletionKind::Disk => write!(f, "disk {name}"),
            DeletionKind::AllInstances => write!(f, "any instances and volumes ({name} cannot list them)"),
        }
    }
}

impl Deletion {
    /// `instance c1, disk pool`.
    pub fn list<'a>(deletions: impl IntoIterator<Item = &'a Self>) -> String {
        deletions.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    /// One line for each node of a sorted list: `on node3: instance c1, disk pool`.
    pub fn by_node(deletions: &[Self]) -> impl Iterator<Item = String> {
        deletions
            .chunk_by(|a, b| a.node == b.node)
            .map(|own| format!("on {}: {}", own[0].node, Self::list(own)))
    }
}

impl Plan {
    /// The members whose instances and volumes this plan gives up: they get a new membership or are deleted without an
    /// evacuation, and have no pool that is recovered.
    pub(crate) fn abandoned<'a>(&'a self, observed: &'a Observed) -> impl Iterator<Item = &'a NodeName> {
        let new_cluster = self.initialises().is_some();
        let steps = self.steps.iter().filter(|_| state_disk::has_pools(self.engine));
        let nodes = steps.filter_map(move |step| match &step.action {
            Action::Delete { node } if new_cluster => Some(node),
            Action::Initialise { node } | Action::Join { node, .. } => {
                let replaced = new_cluster || matches!(step.action, Action::Join { anew: true, .. });
                let recovers = observed.nodes.get(node).is_some_and(|seen| seen.has_pool);
                (replaced && !recovers).then_some(node)
            }
            _ => None,
        });
        nodes.filter(|node| observed.members.contains(*node))
    }
}

/// Everything that the steps of a plan delete, sorted.
pub(super) fn of(plan: &Plan, observed: &Observed) -> Vec<Deletion> {
    let mut found = Vec::new();
    for node in plan.abandoned(observed) {
        match &observed.records {
            Some(records) => found.extend(records.iter().filter(|record| record.node == *node).cloned()),
            None => found.push(Deletion {
                node: node.clone(),
                kind: DeletionKind::AllInstances,
                name: plan.engine.to_string(),
            }),
        }
    }
    for step in &plan.steps {
        if let Action::Delete { node } = &step.action {
            found.extend(observed.nodes.get(node).into_iter().flat_map(|seen| seen.disks(node)));
        }
    }
    found.sort();
    found.dedup();
    found
}
