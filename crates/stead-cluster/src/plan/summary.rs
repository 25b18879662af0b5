//! Summarises a plan per node, for the JSON keys `network`, `nodes` and `removals`. The summary is derived from the
//! steps and is never executed.

use super::{
    Plan,
    steps::{Action, NetworkChange},
};
use crate::plan::{desired::Desired, observed::Observed};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use stead_core::NodeName;

/// A plan's effect on the network and on each node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    pub network: NetworkAction,
    /// All nodes of the cluster file, in order.
    pub nodes: Vec<NodePlan>,
    /// The nodes that are deleted.
    pub removals: Vec<Removal>,
}

/// A plan's effect on the host network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetworkAction {
    #[default]
    Keep,
    #[serde(rename = "make")]
    Create,
    /// The network is updated or repaired in place.
    Update,
}

/// A plan's effect on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlan {
    pub name: NodeName,
    pub action: NodeAction,
    pub engine: EngineStep,
}

/// A plan's effect on a node's machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeAction {
    Keep,
    Start,
    Restart {
        #[serde(rename = "why")]
        reasons: Vec<String>,
    },
}

/// How a node becomes a member of the engine's cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineStep {
    /// The node has no engine.
    None,
    /// The node initialises the cluster.
    Initialise,
    /// The node joins for the first time.
    Join,
    /// The node is already a member. It rejoins if it has lost its state.
    Member,
    /// The node's interrupted removal is rolled back.
    Readmit,
}

/// A node that the plan deletes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub name: NodeName,
    /// Whether the node is removed from the engine's cluster first.
    pub member: bool,
    /// Whether the node is down and cannot be evacuated.
    pub force: bool,
}

pub(super) fn summarise(plan: &Plan, desired: &Desired, observed: &Observed) -> Summary {
    let is_member = |node: &NodeName| observed.members.contains(node) && !plan.is_in_new_cluster(node);
    let is_up = |node: &NodeName| observed.nodes.get(node).is_some_and(|seen| seen.is_up());
    let mut summary = Summary::default();
    let mut actions = BTreeMap::new();
    for step in &plan.steps {
        match &step.action {
            Action::Network { change: NetworkChange::Create, .. } => summary.network = NetworkAction::Create,
            Action::Network { .. } => summary.network = NetworkAction::Update,
            Action::Stop { node, reasons: why, .. } if is_up(node) => {
                actions.insert(node, NodeAction::Restart { reasons: why.clone() });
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
    let initialisers = Vec::from_iter(plan.initialisers());
    for want in &desired.nodes {
        let name = &want.machine.name;
        let engine = match is_member(name) {
            _ if want.spec.engine.is_none() => EngineStep::None,
            _ if initialisers.contains(&name) => EngineStep::Initialise,
            _ if observed.leaving.contains_key(name) && !plan.is_in_new_cluster(name) => EngineStep::Readmit,
            true => EngineStep::Member,
            false => EngineStep::Join,
        };
        let action = actions.remove(name).unwrap_or(NodeAction::Keep);
        summary.nodes.push(NodePlan { name: name.clone(), action, engine });
    }
    summary
}
