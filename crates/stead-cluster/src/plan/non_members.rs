//! Splits a cluster into engine members and non-member nodes, such as routers and testers.
//!
//! The two parts are planned and checked separately. Non-member nodes are treated like a cluster without an engine.

use crate::plan::{
    desired::Desired,
    observed::{Observed, ObservedNode},
};
use std::collections::BTreeMap;
use stead_core::{EngineKind, NodeName};
use stead_spec::NodeSpec;

/// The desired and observed state of one part of a cluster.
pub(crate) type Part = (Desired, Observed);

/// Returns the members and the non-members, or `None` if the cluster has no engine or all nodes are members.
pub(crate) fn split(desired: &Desired, observed: &Observed) -> Option<(Part, Part)> {
    if desired.engine.is_none() {
        return None;
    }
    let stands_by = |spec: &NodeSpec| spec.engine.is_none();
    // A node that was removed from the cluster file is classified as a member or non-member by its last spec. If that
    // spec is missing, assume that the node was a member.
    let stood_by = |node: &ObservedNode| node.spec.as_ref().is_some_and(stands_by);
    let is_other = |name: &NodeName, seen: Option<&ObservedNode>| {
        let wanted = desired.nodes.iter().find(|node| node.machine.name == *name);
        !observed.members.contains(name)
            && wanted.map_or_else(|| seen.is_some_and(stood_by), |node| stands_by(&node.spec))
    };
    let (others, members): (Vec<_>, Vec<_>) =
        desired.nodes.iter().cloned().partition(|node| is_other(&node.machine.name, None));
    let (seen_others, seen_members): (BTreeMap<_, _>, BTreeMap<_, _>) =
        observed.nodes.clone().into_iter().partition(|(name, node)| is_other(name, Some(node)));
    if others.is_empty() && seen_others.is_empty() {
        return None;
    }
    let of_members =
        (Desired { nodes: members, ..desired.clone() }, Observed { nodes: seen_members, ..observed.clone() });
    let of_others = (
        Desired { nodes: others, engine: EngineKind::None, version: None, ..desired.clone() },
        Observed {
            nodes: seen_others,
            members: Default::default(),
            leaving: BTreeMap::new(),
            ..observed.clone()
        },
    );
    Some((of_members, of_others))
}

#[cfg(test)]
mod tests {
    use crate::{
        fixtures::{as_applied, desired_state},
        plan::{Action, check::check, observed::Observed, plan},
    };
    use stead_core::EngineKind;
    use stead_spec::agent::EngineState;

    const LAB: &str = "nodes: {node: 2, router: 1}";

    #[test]
    fn router_starts_with_members_but_does_not_join() {
        let desired = desired_state(LAB, 1, EngineKind::Incus);
        assert!(desired.nodes[2].spec.engine.is_none() && desired.nodes[2].spec.network.forwards);
        let plan = plan(&desired, &Observed::default());
        check(&plan, &desired, &Observed::default()).unwrap();
        let of_router: Vec<&Action> = plan
            .steps
            .iter()
            .map(|step| &step.action)
            .filter(|action| action.node().is_some_and(|node| node.as_str() == "router1"))
            .collect();
        assert!(
            matches!(of_router[..], [Action::Start { initialises: false, .. }, Action::AwaitServices { .. }]),
            "{plan}"
        );
        let networks = plan.steps.iter().filter(|step| matches!(step.action, Action::Network { .. }));
        assert_eq!(networks.count(), 1, "{plan}");
        // The checker rejects a plan that omits the router.
        let mut broken = plan.clone();
        broken.steps.retain(|step| step.action.node().is_none_or(|node| node.as_str() != "router1"));
        assert!(check(&broken, &desired, &Observed::default()).is_err());
    }

    #[test]
    fn surplus_router_is_stopped_after_the_removal_of_members() {
        let both = desired_state(LAB, 1, EngineKind::Incus);
        let observed = as_applied(&both, EngineState::Online, &["node1", "node2"]);
        let desired = desired_state("nodes: {node: 1}", 1, EngineKind::Incus);
        let mut plan = plan(&desired, &observed);
        check(&plan, &desired, &observed).unwrap();
        let is_stop =
            |action: &Action| matches!(action, Action::Stop { node, .. } if node.as_str() == "router1");
        let evacuation =
            plan.steps.iter().find(|step| matches!(step.action, Action::Evacuate { .. })).unwrap().id;
        plan.steps
            .iter_mut()
            .find(|step| is_stop(&step.action))
            .unwrap()
            .after
            .retain(|id| *id != evacuation);
        let flaw = check(&plan, &desired, &observed).unwrap_err().to_string();
        assert!(flaw.contains("can still be refused"), "{flaw}");
    }

    #[test]
    fn removed_router_is_not_evacuated() {
        let both = desired_state(LAB, 1, EngineKind::Incus);
        let mut observed = as_applied(&both, EngineState::Online, &["node1", "node2"]);
        if let Some(router) = observed.nodes.get_mut(&both.nodes[2].machine.name)
            && let Some(status) = &mut router.status
        {
            status.engine = None;
        }
        assert!(plan(&both, &observed).is_empty());
        let desired = desired_state("nodes: {node: 2}", 1, EngineKind::Incus);
        let plan = plan(&desired, &observed);
        check(&plan, &desired, &observed).unwrap();
        let is_removal = |action: &Action| matches!(action, Action::Evacuate { .. } | Action::Remove { .. });
        assert!(!plan.steps.iter().any(|step| is_removal(&step.action)), "{plan}");
        assert!(plan.steps.iter().any(|step| matches!(step.action, Action::Delete { .. })), "{plan}");
    }
}
