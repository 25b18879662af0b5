//! Splits a cluster into its engine groups and the nodes outside them, such as routers and testers.
//!
//! Each part is planned and checked separately. The nodes outside the groups are treated like a cluster without an engine.

use crate::plan::{desired::Desired, observed::Observed};
use stead_core::NodeName;

/// The desired and observed state of one engine group, or of the nodes outside all groups.
pub(crate) struct Part {
    pub desired: Desired,
    pub observed: Observed,
}

impl Part {
    pub(crate) fn has(&self, node: &NodeName) -> bool {
        self.observed.nodes.contains_key(node)
            || self.desired.nodes.iter().any(|want| want.machine.name == *node)
    }
}

/// Returns one part for each group, and then one for the other nodes if there are any. A cluster without groups has one part.
pub(crate) fn split(desired: &Desired, observed: &Observed) -> Vec<Part> {
    if desired.groups.is_empty() {
        return vec![Part { desired: desired.clone(), observed: observed.clone() }];
    }
    let mut parts =
        Vec::from_iter((0..desired.groups.len()).map(|index| part(desired, observed, Some(index))));
    let others = part(desired, observed, None);
    if !others.desired.nodes.is_empty() || !others.observed.nodes.is_empty() {
        parts.push(others);
    }
    parts
}

fn part(desired: &Desired, observed: &Observed, group: Option<usize>) -> Part {
    let belongs = |node: &NodeName| group_of(desired, observed, node) == group;
    let mut part = Part { desired: desired.clone(), observed: observed.clone() };
    part.desired.groups = Vec::from_iter(group.map(|index| desired.groups[index].clone()));
    part.desired.nodes.retain(|want| belongs(&want.machine.name));
    part.observed.nodes.retain(|node, _| belongs(node));
    part.observed.members.retain(belongs);
    part.observed.leaving.retain(|node, _| group == Some(desired.group_index(node)));
    part
}

/// Returns the index of the group in which a node is, was or will be a member.
fn group_of(desired: &Desired, observed: &Observed, node: &NodeName) -> Option<usize> {
    let wanted = desired.nodes.iter().find(|want| want.machine.name == *node).map(|want| &want.spec);
    // A node that was removed from the cluster file is classified by its last spec. Without one, it counts as a member.
    let spec = wanted.or_else(|| observed.nodes.get(node)?.spec.as_ref());
    let is_member = observed.members.contains(node) || spec.is_none_or(|spec| spec.engine.is_some());
    is_member.then(|| desired.group_index(node))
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
    fn each_group_forms_a_cluster_of_its_own() {
        let mut desired = desired_state("nodes: {node: 4, router: 1}", 1, EngineKind::Incus);
        let mut second = desired.groups[0].clone();
        second.members = desired.groups[0].members.split_off(&"node3".parse().unwrap());
        desired.groups.push(second);
        let plan = plan(&desired, &Observed::default());
        check(&plan, &desired, &Observed::default()).unwrap();
        let formation = plan.steps.iter().filter_map(|step| match &step.action {
            Action::Initialise { node } => Some(format!("{node} initialises")),
            Action::Join { node, through, .. } => Some(format!("{node} joins {through}")),
            _ => None,
        });
        let expected = ["node1 initialises", "node2 joins node1", "node3 initialises", "node4 joins node3"];
        assert_eq!(Vec::from_iter(formation), expected, "{plan}");

        let mut crossed = plan.clone();
        for step in &mut crossed.steps {
            if let Action::Join { through, .. } = &mut step.action {
                *through = "node1".parse().unwrap();
            }
        }
        assert!(check(&crossed, &desired, &Observed::default()).is_err(), "node4 joins the other group");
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
