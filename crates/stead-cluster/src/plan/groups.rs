//! Splits a cluster into its engine groups and the nodes outside them, such as routers and testers.
//!
//! Each part is planned and checked separately. The nodes outside the groups are treated like a cluster without an engine.

use crate::plan::{desired::Desired, observed::Observed};
use std::collections::BTreeMap;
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
    part.observed.leaving.retain(|node, _| group == Some(index_of(desired, observed, node)));
    part
}

/// Returns the index of the group in which a node is, was or will be a member.
fn group_of(desired: &Desired, observed: &Observed, node: &NodeName) -> Option<usize> {
    let wanted = desired.nodes.iter().find(|want| want.machine.name == *node).map(|want| &want.spec);
    // A node that was removed from the cluster file is classified by its last spec. Without one, it counts as a member.
    let spec = wanted.or_else(|| observed.nodes.get(node)?.spec.as_ref());
    let is_member = observed.members.contains(node) || spec.is_none_or(|spec| spec.engine.is_some());
    is_member.then(|| index_of(desired, observed, node))
}

/// A node that has left the cluster file stays in the group that its last spec names.
fn index_of(desired: &Desired, observed: &Observed, node: &NodeName) -> usize {
    let listed = desired.groups.iter().position(|group| group.members.contains(node));
    let last = || desired.groups.iter().position(|group| group.name.as_ref() == observed.cluster_of(node));
    listed.or_else(last).unwrap_or(0)
}

/// Returns the Kubernetes cluster of each node that has one. The result is empty unless the lab has `kubernetes.clusters`.
pub(crate) fn clusters(desired: &Desired, observed: &Observed) -> BTreeMap<NodeName, NodeName> {
    let last =
        observed.nodes.keys().filter_map(|node| Some((node.clone(), observed.cluster_of(node)?.clone())));
    let wanted = desired.nodes.iter();
    last.chain(
        wanted.filter_map(|want| Some((want.machine.name.clone(), want.spec.kubernetes_cluster()?.clone()))),
    )
    .collect()
}

#[cfg(test)]
mod tests {
    use crate::{
        fixtures::{DATA, as_applied, desired_state, name},
        plan::{Action, check::check, erasure, observed::Observed, plan, supported_changes::changed_cluster},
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

    fn two_sites(nodes: &str, clusters: &str) -> crate::plan::desired::Desired {
        let yaml = format!("nodes: {{{nodes}}}\n{DATA}\nkubernetes: {{clusters: {{{clusters}}}}}");
        desired_state(&yaml, 1, EngineKind::Kubernetes)
    }

    #[test]
    fn a_new_cluster_leaves_the_others_alone() {
        let west = "west: {pod_cidrs: [10.9.0.0/16, 'fd09::/56'], service_cidrs: [10.8.0.0/16, 'fd08::/112'], \
                    load_balancer_cidrs: []}";
        let desired = two_sites("west: 2, east: 2", &format!("east: {{}}, {west}"));
        let mut observed = as_applied(&desired, EngineState::Online, &["west1", "west2"]);
        observed.nodes.retain(|node, _| node.as_str().starts_with("west"));
        let plan = plan(&desired, &observed);
        check(&plan, &desired, &observed).unwrap();
        assert_eq!(Vec::from_iter(plan.started().map(|node| node.as_str())), ["east1", "east2"]);
        assert!(plan.is_in_new_cluster(&name("east2")) && !plan.is_in_new_cluster(&name("west2")));
        assert_eq!(erasure::unnamed(&plan, &observed, &Default::default(), &Default::default()), []);
    }

    #[test]
    fn a_surplus_node_leaves_through_its_own_cluster() {
        let both = two_sites("east: 2, west: 2", "east: {}, west: {}");
        let observed = as_applied(&both, EngineState::Online, &["east1", "east2", "west1", "west2"]);
        let desired = two_sites("east: 2, west: 1", "east: {}, west: {}");
        let plan = plan(&desired, &observed);
        check(&plan, &desired, &observed).unwrap();
        let removals = plan.steps.iter().filter_map(|step| match &step.action {
            Action::Evacuate { node, through, .. } => Some(format!("{node} through {through}")),
            _ => None,
        });
        assert_eq!(Vec::from_iter(removals), ["west2 through west1"], "{plan}");
    }

    #[test]
    fn a_member_never_changes_its_cluster() {
        let both = two_sites("east: 1, west: 1", "east: {}, west: {}");
        let observed = as_applied(&both, EngineState::Online, &["east1", "west1"]);
        assert_eq!(changed_cluster(&both, &observed), None);
        for (nodes, clusters, expected) in [
            ("east: 1", "east: {}", "its cluster west cannot be removed"),
            ("east: 1, west: 1", "east: {roles: [west]}, west: {roles: [east]}", "east1 cannot move"),
        ] {
            let reason = changed_cluster(&two_sites(nodes, clusters), &observed).unwrap();
            assert!(reason.contains(expected), "{reason}");
        }
        let one = desired_state(&format!("nodes: {{east: 1, west: 1}}\n{DATA}"), 1, EngineKind::Kubernetes);
        assert!(changed_cluster(&one, &observed).is_some());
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
