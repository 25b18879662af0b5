//! Checks that a plan lists exactly the resources that its steps delete, and deletes them last. Shares no code with the
//! planner.

use super::{Flaw, Order};
use crate::plan::{
    Action, Deletion, DeletionKind, Plan, Step, StopMode, desired::Desired, observed::Observed,
};
use std::collections::BTreeSet;
use stead_core::NodeName;

pub(super) fn check(plan: &Plan, desired: &Desired, observed: &Observed) -> Result<(), Flaw> {
    let (mut deleted, mut joining, mut replaced) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let mut new_cluster = false;
    let is_in_memory =
        |node| observed.nodes.get(node).is_some_and(|seen| seen.running.is_some() && !seen.has_data_disk());
    for step in &plan.steps {
        match &step.action {
            Action::Delete { node } => drop(deleted.insert(node)),
            Action::Initialise { node } => new_cluster |= joining.insert(node),
            Action::Join { node, rejoin: true, .. } => drop((joining.insert(node), replaced.insert(node))),
            Action::Join { node, .. } => drop(joining.insert(node)),
            Action::Stop { mode: StopMode::SaveState, .. } => {}
            Action::Stop { node, .. } | Action::Reboot { node, .. } if desired.power.is_some() => {
                replaced.extend(is_in_memory(node).then_some(node));
            }
            _ => {}
        }
    }
    let loses_instances = |node: &&NodeName| {
        let has_pool = observed.nodes.get(*node).is_some_and(|seen| seen.has_pool);
        match new_cluster {
            true => deleted.contains(node) || (joining.contains(node) && !has_pool),
            false => replaced.contains(node) && !has_pool,
        }
    };
    let mut expected = BTreeSet::new();
    for (node, seen) in observed.nodes.iter().filter(|(node, _)| deleted.contains(node)) {
        expected.extend(seen.disks(node));
    }
    if stead_incus::Dialect::of(plan.engine).is_some() {
        for node in observed.members.iter().filter(loses_instances) {
            let Some(records) = &observed.records else {
                let name = plan.engine.to_string();
                expected.insert(Deletion { node: node.clone(), kind: DeletionKind::AllInstances, name });
                continue;
            };
            expected.extend(records.iter().filter(|record| record.node == *node).cloned());
        }
    }
    let listed: BTreeSet<Deletion> = plan.deletes.iter().cloned().collect();
    if let Some(deletion) = expected.difference(&listed).next() {
        return Err(Flaw::DeletesUnlisted { node: deletion.node.clone(), what: deletion.to_string() });
    }
    match listed.difference(&expected).next() {
        Some(deletion) => {
            Err(Flaw::ListedNotDeleted { node: deletion.node.clone(), what: deletion.to_string() })
        }
        None => Ok(()),
    }
}

/// A member's removal can be refused, and no other surplus node may have been stopped by then.
pub(super) fn check_order(plan: &Plan, observed: &Observed) -> Result<(), Flaw> {
    let order = Order::new(&plan.steps)?;
    let others: BTreeSet<&NodeName> =
        plan.deleted().filter(|node| !observed.members.contains(*node)).collect();
    let removals = plan
        .steps
        .iter()
        .filter(|step| matches!(step.action, Action::Evacuate { .. } | Action::Remove { .. }));
    let is_unrelated = |removal: &Step, node: &NodeName| {
        let theirs = removal.action.node().and_then(|removed| observed.cluster_of(removed));
        observed.cluster_of(node).is_some_and(|own| Some(own) != theirs)
    };
    for step in &plan.steps {
        if let Action::Stop { node, .. } | Action::Wipe { node, .. } = &step.action
            && others.contains(node)
            && !removals
                .clone()
                .all(|removal| is_unrelated(removal, node) || order.before(removal.id, step.id))
        {
            return Err(Flaw::StopsBeforeRemovals { step: step.id, node: node.clone() });
        }
    }
    Ok(())
}
