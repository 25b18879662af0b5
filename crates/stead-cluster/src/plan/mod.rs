//! Plans: the steps that lead from the observed state to the desired state, and their dependencies.
//!
//! A plan is a serialisable value. `plan` computes it without side effects and `check` verifies it independently.
//! Applying it involves no choices: the steps name the member that handles each join or removal, the way each machine
//! stops, and the node that initialises the cluster.

pub(crate) mod check;
mod deletions;
pub(crate) mod desired;
pub mod erasure;
mod goal;
mod groups;
pub mod observed;
pub(crate) mod own_binaries;
mod planner;
mod power;
mod repair;
mod retirement;
pub mod state_disk;
mod steps;
pub mod summary;
pub(crate) mod supported_changes;
#[cfg(test)]
mod tests;
mod text;
mod view;

pub(crate) use goal::PowerGoal;
pub use goal::{Power, RebootOptions};
pub(crate) use planner::plan;
pub use repair::Repair;
pub use stead_machine::node::health;
pub use steps::{Action, Deletion, DeletionKind, NetworkChange, Step, StepId, StopMode};
#[cfg(test)]
pub(crate) use text::text;
pub(crate) use view::{comparable, is_worker};

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use stead_core::{ClusterName, EngineKind, NodeName};
use summary::Summary;

/// The steps that bring a cluster to its desired state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub cluster: ClusterName,
    pub engine: EngineKind,
    /// Each step depends only on earlier ones. Steps whose dependencies have succeeded run concurrently.
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
    /// Everything that the steps delete.
    #[serde(default)]
    pub deletes: Vec<Deletion>,
    /// The changes to this host's own links and routes for `kubernetes.host_routes`, as text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_changes: Vec<String>,
    /// The changes that come before the first step.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repairs: Vec<Repair>,
    /// In a dry run, whether the timeline of the cluster file's faults starts after the last step.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starts_faults: bool,
    /// The pauses and the faults of services that end before the first step, as text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ends_faults: Vec<String>,
    /// If the nodes are instances on a clustered remote, maps each node that the plan starts to the remote's member
    /// that hosts it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<NodeName, String>,
    /// The Kubernetes cluster of each member, in a lab with several.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub clusters: BTreeMap<NodeName, NodeName>,
    /// The outcome for the network and for each node.
    #[serde(flatten)]
    pub summary: Summary,
}

impl Plan {
    /// Creates a plan with these steps and no deletions.
    pub(crate) fn new(cluster: ClusterName, engine: EngineKind, steps: Vec<Step>) -> Self {
        Self {
            cluster,
            engine,
            steps,
            warnings: Vec::new(),
            deletes: Vec::new(),
            host_changes: Vec::new(),
            repairs: Vec::new(),
            starts_faults: false,
            ends_faults: Vec::new(),
            members: BTreeMap::new(),
            clusters: BTreeMap::new(),
            summary: Summary::default(),
        }
    }
    fn push(&mut self, action: Action, after: &[StepId]) -> StepId {
        let id = StepId(self.steps.len() as u32 + 1);
        let mut after = after.to_vec();
        after.sort_unstable();
        after.dedup();
        self.steps.push(Step { id, action, after });
        id
    }
    /// Returns the nodes that the plan deletes.
    pub(crate) fn deleted(&self) -> impl Iterator<Item = &NodeName> {
        self.steps
            .iter()
            .filter(|s| matches!(s.action, Action::Delete { .. }))
            .filter_map(|s| s.action.node())
    }
    /// Returns whether the plan changes nothing. It may still contain wait steps.
    pub fn is_empty(&self) -> bool {
        self.steps.iter().all(|s| s.action.only_waits())
    }
    /// Returns the node that initialises a new engine cluster, if the plan creates one.
    pub fn initialises(&self) -> Option<&NodeName> {
        self.initialisers().next()
    }
    /// Like [`Self::initialises`], for a lab that may have several clusters.
    pub(crate) fn initialisers(&self) -> impl Iterator<Item = &NodeName> {
        self.steps.iter().filter_map(|s| match &s.action {
            Action::Initialise { node } => Some(node),
            _ => None,
        })
    }
    /// Returns whether the plan initialises the engine cluster that this node belongs to.
    pub(crate) fn is_in_new_cluster(&self, node: &NodeName) -> bool {
        self.initialisers().any(|first| self.clusters.get(first) == self.clusters.get(node))
    }
    /// Returns the running nodes that a plan of `up` stops and starts again.
    pub(crate) fn restarted(&self) -> impl Iterator<Item = &NodeName> {
        let is_restart =
            |node: &&summary::NodePlan| matches!(node.action, summary::NodeAction::Restart { .. });
        self.summary.nodes.iter().filter(is_restart).map(|node| &node.name)
    }
    /// Returns the nodes whose machines the plan starts.
    pub fn started(&self) -> impl Iterator<Item = &NodeName> {
        self.steps.iter().filter_map(|s| match &s.action {
            Action::Start { node, .. } => Some(node),
            _ => None,
        })
    }
}
