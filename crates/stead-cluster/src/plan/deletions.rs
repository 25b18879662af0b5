//! Lists the instances, volumes and disks that a plan deletes.

use super::steps::{Action, Plan};
use crate::apply::{machines::state_disk, observe::Observed};
use serde::{Deserialize, Serialize};
use std::fmt;
use stead_model::NodeName;

/// A resource that a plan deletes irreversibly.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Deletion {
    /// The node that holds the resource.
    pub node: NodeName,
    pub kind: DeletionKind,
    /// `[PROJECT/]INSTANCE`, `[PROJECT/]POOL/VOLUME`, a disk name, or the engine name for
    /// [`DeletionKind::AllInstances`].
    pub name: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeletionKind {
    /// An Incus or LXD instance, including its snapshots.
    Instance,
    /// A custom storage volume.
    Volume,
    /// One of the node's disks, including its contents.
    Disk,
    /// All of the node's instances and volumes. Their names are unknown because the engine's database is unavailable.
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
    /// Formats deletions as `instance c1, disk pool`.
    pub fn list<'a>(deletions: impl IntoIterator<Item = &'a Self>) -> String {
        deletions.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    /// Formats a sorted list as one line per node, such as `on node3: instance c1, disk pool`.
    pub fn by_node(deletions: &[Self]) -> impl Iterator<Item = String> {
        deletions
            .chunk_by(|a, b| a.node == b.node)
            .map(|own| format!("on {}: {}", own[0].node, Self::list(own)))
    }
}

impl Plan {
    /// Returns the members whose instances and volumes this plan discards. These members rejoin or are deleted without
    /// being evacuated, and have no pool to recover.
    pub(crate) fn abandoned<'a>(&'a self, observed: &'a Observed) -> impl Iterator<Item = &'a NodeName> {
        let new_cluster = self.initialises().is_some();
        let steps = self.steps.iter().filter(|_| state_disk::has_pools(self.engine));
        let nodes = steps.filter_map(move |step| match &step.action {
            Action::Delete { node } if new_cluster => Some(node),
            Action::Initialise { node } | Action::Join { node, .. } => {
                let replaced = new_cluster || matches!(step.action, Action::Join { rejoin: true, .. });
                let recovers = observed.nodes.get(node).is_some_and(|seen| seen.has_pool);
                (replaced && !recovers).then_some(node)
            }
            _ => None,
        });
        nodes.filter(|node| observed.members.contains(*node))
    }
}

/// Returns everything that the plan's steps delete, sorted.
pub(super) fn collect(plan: &Plan, observed: &Observed) -> Vec<Deletion> {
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
