//! The outcome of a plan for the network and for each node: the JSON keys `network`, `nodes` and `removals`.
//!
//! Derived from the steps, and never executed.

use super::steps::{Action, NetworkChange, Plan};
use crate::{desired::Desired, observe::Observed};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use stead_model::NodeName;

/// A plan by node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// What happens to the host network.
    pub network: NetworkAction,
    /// Every node of the cluster file, in order.
    pub nodes: Vec<NodePlan>,
    /// Nodes that are deleted.
    pub removals: Vec<Removal>,
}

/// What happens to the host network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkAction {
    /// It does not change.
    #[default]
    Keep,
    /// It is created.
    Make,
    /// It is changed in place.
    Update,
}

/// What happens to one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlan {
    /// Name of the node.
    pub name: NodeName,
    /// What happens to its machine.
    pub action: NodeAction,
    /// How it becomes a member of the engine's cluster.
    pub engine: EngineStep,
}

/// What happens to a node's machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeAction {
    /// It keeps running.
    Keep,
    /// It is started.
    Start,
    /// It is stopped and started.
    Restart {
        /// What has changed.
        why: Vec<String>,
    },
}

/// How a node becomes a member of the engine's cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineStep {
    /// The node has no engine.
    None,
    /// It initialises the cluster.
    Initialise,
    /// It joins for the first time.
    Join,
    /// It is a member; it rejoins if it has lost its state.
    Member,
    /// Its removal was interrupted and is undone.
    Readmit,
}

/// A node that is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Name of the node.
    pub name: NodeName,
    /// Whether it is removed from the engine's cluster first.
    pub member: bool,
    /// Whether it is down and cannot be evacuated.
    pub force: bool,
}

pub(super) fn of(plan: &Plan, desired: &Desired, observed: &Observed) -> Summary {
    let first = plan.initialises();
    let is_member = |node: &NodeName| first.is_none() && observed.members.contains(node);
    let is_up = |node: &NodeName| observed.nodes.get(node).is_some_and(|seen| seen.is_up());
    let mut summary = Summary::default();
    let mut actions = BTreeMap::new();
    for step in &plan.steps {
        match &step.action {
            Action::Network { change: NetworkChange::Make } => summary.network = NetworkAction::Make,
            Action::Network { change: NetworkChange::Update } => summary.network = NetworkAction::Update,
            Action::Stop { node, why, .. } if is_up(node) => {
                actions.insert(node, NodeAction::Restart { why: why.clone() });
            }
            Action::Start { node, .. } => {
                actions.entry(node).or_insert(NodeAction::Start);
            }
            Action::Delete { node } => {
                summary.removals.push(Removal {
                    name: node.clone(),
                    member: is_member(node),
                    force: !is_up(node),
                });
            }
            _ => {}
        }
    }
    for want in &desired.nodes {
        let name = &want.machine.name;
        let engine = match is_member(name) {
            _ if want.spec.engine.is_none() => EngineStep::None,
            _ if first == Some(name) => EngineStep::Initialise,
            _ if first.is_none() && observed.leaving.contains_key(name) => EngineStep::Readmit,
            true => EngineStep::Member,
            false => EngineStep::Join,
        };
        let action = actions.remove(name).unwrap_or(NodeAction::Keep);
        summary.nodes.push(NodePlan { name: name.clone(), action, engine });
    }
    summary
}
