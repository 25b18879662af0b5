//! Checks the members of a remote that a plan has chosen. Shares no code with placement.

use super::Flaw;
use crate::plan::Plan;
use stead_core::NodeName;
use stead_machine::NodeMachine;

/// Checks that every machine that starts on a clustered remote is assigned to one of `remote_members`, and that no
/// other machine is. The list is empty if the remote is a single server.
pub(crate) fn check(plan: &Plan, machines: &[&NodeMachine], remote_members: &[String]) -> Result<(), Flaw> {
    let is_hosted = |node: &&NodeName| machines.iter().any(|m| m.name == **node && m.hosting.is_some());
    let needed: Vec<&NodeName> =
        plan.started().filter(|_| !remote_members.is_empty()).filter(is_hosted).collect();
    let is_placed =
        |node: &NodeName| plan.members.get(node).is_some_and(|name| remote_members.contains(name));
    if let Some(&node) = needed.iter().find(|node| !is_placed(node)) {
        return Err(Flaw::NotPlaced { node: node.clone() });
    }
    match plan.members.keys().find(|node| !needed.contains(node)) {
        Some(node) => Err(Flaw::PlacedNeedlessly { node: node.clone() }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fixtures::{desired_state, name},
        plan::{observed::Observed, plan},
    };
    use stead_core::EngineKind;
    use stead_machine::machine::Hosting;

    #[test]
    fn exactly_the_nodes_that_start_on_a_clustered_remote_have_a_member() {
        let mut desired = desired_state("nodes: 2", 1, EngineKind::None);
        let plan = plan(&desired, &Observed::default());
        desired.nodes[0].machine.hosting = Some(Hosting {
            remote: "home".parse().unwrap(),
            fleet: "/f".into(),
            network: "/n".into(),
            owner: "a".into(),
            group: "demo".into(),
            privileged: false,
        });
        let machines: Vec<_> = desired.nodes.iter().map(|node| &node.machine).collect();
        let checked = |chosen: &[(&str, &str)], remote: &[String]| {
            let members = chosen.iter().map(|(node, member)| (name(node), (*member).to_owned())).collect();
            check(&Plan { members, ..plan.clone() }, &machines, remote)
        };
        let remote = &["m1".to_owned()];
        assert_eq!(checked(&[("node1", "m1")], remote), Ok(()));
        assert_eq!(checked(&[], &[]), Ok(()));
        for chosen in [&[][..], &[("node1", "unknown")]] {
            assert_eq!(checked(chosen, remote), Err(Flaw::NotPlaced { node: name("node1") }));
        }
        let both = checked(&[("node1", "m1"), ("node2", "m1")], remote);
        assert_eq!(both, Err(Flaw::PlacedNeedlessly { node: name("node2") }));
    }
}
