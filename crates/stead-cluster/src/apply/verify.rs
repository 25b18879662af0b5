//! Makes a plan ready to apply: verifies it, and chooses the member of a remote on which each node starts.

use super::placement;
use crate::{
    ClusterError, Plan,
    error::RequestError,
    plan::{check, check::Flaw, desired::Desired, erasure, observed::Observed, supported_changes},
};
use stead_core::NodeName;
use stead_machine::NodeMachine;

/// Verifies and places a plan from the planner.
///
/// # Errors
/// Fails if the running members cannot make the requested version or role change, if a removal would lose data, if
/// the plan erases a node that the user has not named, if a node cannot be placed,
/// or if the plan fails verification.
pub(crate) async fn verified(
    mut plan: Plan,
    desired: &Desired,
    observed: &Observed,
) -> Result<Plan, ClusterError> {
    if desired.power.is_none()
        && let Some(reason) = unsupported_change(&plan, desired, observed)
    {
        return Err(RequestError::UnsupportedChange { cluster: plan.cluster, reason }.into());
    }
    let refusal = |node: &NodeName| {
        let seen = observed.nodes.get(node)?;
        let reason = seen.obstacle.clone()?;
        Some(ClusterError::HoldsData {
            cluster: plan.cluster.clone(),
            node: node.clone(),
            reason,
            is_running: seen.is_up(),
        })
    };
    ClusterError::all(plan.deleted().filter_map(refusal).collect())?;
    // A power command names the nodes that it stops.
    if desired.power.is_none() {
        let erasures = erasure::unnamed(&plan, observed, &desired.unlisted, &desired.consent);
        if !erasures.is_empty() {
            return Err(super::erase_refusal::refuse(&plan, &erasures, &desired.consent));
        }
    }
    check::check(&plan, desired, observed).map_err(|flaw| invalid(&plan, flaw))?;
    let mut machines: Vec<&NodeMachine> = desired.nodes.iter().map(|node| &node.machine).collect();
    machines.retain(|machine| plan.started().any(|node| *node == machine.name));
    let placement = placement::choose(&machines).await.map_err(|e| ClusterError::Placement(Box::new(e)))?;
    plan.members = placement.chosen;
    check::members::check(&plan, &machines, &placement.remote_members)
        .map_err(|flaw| invalid(&plan, flaw))?;
    Ok(plan)
}

/// A cluster that the plan initialises can have any settings.
fn unsupported_change(plan: &Plan, desired: &Desired, observed: &Observed) -> Option<String> {
    let mut staying = observed.clone();
    staying.members.retain(|node| !plan.is_in_new_cluster(node));
    supported_changes::changed_cluster(desired, observed)
        .or_else(|| supported_changes::unsupported_change(desired, &staying))
}

fn invalid(plan: &Plan, flaw: Flaw) -> ClusterError {
    ClusterError::InvalidPlan { cluster: plan.cluster.clone(), flaw: Box::new(flaw) }
}
