//! Makes a plan ready to apply: verifies it, and chooses the member of a remote on which each node starts.

use super::placement;
use crate::{
    ClusterError, Plan,
    error::RequestError,
    plan::{
        Action, Step, StepId, check, check::Flaw, desired::Desired, observed::Observed, supported_changes,
    },
};
use stead_machine::NodeMachine;
use stead_model::{ClusterName, EngineKind, NodeName};

/// Verifies and places a plan from the planner.
///
/// # Errors
/// Fails if the running members cannot make the requested version or role change, if a node cannot be placed, or if the
/// plan fails verification.
pub(crate) async fn verified(
    plan: Plan,
    desired: &Desired,
    observed: &Observed,
) -> Result<Plan, ClusterError> {
    if let Some(reason) =
        supported_changes::unsupported_change(desired, observed).filter(|_| plan.initialises().is_none())
    {
        return Err(RequestError::UnsupportedChange { cluster: plan.cluster, reason }.into());
    }
    check::check(&plan, desired, observed).map_err(|flaw| invalid(&plan, flaw))?;
    placed(plan, desired.nodes.iter().map(|node| &node.machine).collect()).await
}

/// Returns a placed plan that starts `nodes` at the same time and waits for their agents.
pub(crate) async fn start_plan(
    cluster: &ClusterName,
    engine: EngineKind,
    nodes: &[NodeName],
    machines: Vec<&NodeMachine>,
) -> Result<Plan, ClusterError> {
    let mut steps = Vec::new();
    for (n, node) in (0..).zip(nodes.iter().cloned()) {
        let start = StepId(2 * n + 1);
        let action = Action::Start { node: node.clone(), initialises: false };
        steps.push(Step { id: start, action, after: Vec::new() });
        steps.push(Step { id: StepId(2 * n + 2), action: Action::AwaitAgent { node }, after: vec![start] });
    }
    placed(Plan::new(cluster.clone(), engine, steps), machines).await
}

/// Fills in [`Plan::members`] and verifies the result.
async fn placed(mut plan: Plan, mut machines: Vec<&NodeMachine>) -> Result<Plan, ClusterError> {
    machines.retain(|machine| plan.started().any(|node| *node == machine.name));
    let placement = placement::choose(&machines).await.map_err(|e| ClusterError::Placement(Box::new(e)))?;
    plan.members = placement.chosen;
    check::members::check(&plan, &machines, &placement.remote_members)
        .map_err(|flaw| invalid(&plan, flaw))?;
    Ok(plan)
}

fn invalid(plan: &Plan, flaw: Flaw) -> ClusterError {
    ClusterError::InvalidPlan { cluster: plan.cluster.clone(), flaw: Box::new(flaw) }
}
