//! Finds the nodes whose data a plan of `up` would erase although the user has not asked for that.

use super::{Action, Deletion, Plan, desired::Consent, observed::Observed, state_disk};
use crate::state::record::Origin;
use std::{collections::BTreeSet, fmt};
use stead_core::NodeName;
use stead_spec::agent::EngineState;

/// A node whose data a plan would erase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Erasure {
    pub node: NodeName,
    pub cause: Cause,
    /// The known instances, volumes and disks. Kubernetes objects and volumes are not listed.
    pub deletions: Vec<Deletion>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A new engine cluster replaces the one that the running member belongs to.
    NewCluster,
    /// The running member has its state in memory, and restarts.
    Restart,
    /// The node is deleted, but no cluster file has ever listed it.
    Unlisted,
}

impl fmt::Display for Erasure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.cause {
            Cause::NewCluster => "is running, and a new cluster would replace its engine state",
            Cause::Restart => "is running without a data disk, and would be restarted",
            Cause::Unlisted => "is not in the cluster file, and may have been added by `stead cluster scale`",
        };
        write!(f, "{} {cause}", self.node)?;
        match self.deletions.is_empty() {
            true => Ok(()),
            false => write!(f, "; it would lose {}", Deletion::list(&self.deletions)),
        }
    }
}

/// Returns the erasures of a plan of `up` that `consent` does not cover. `unlisted` is
/// [`Record::unlisted`](crate::Record::unlisted).
pub(crate) fn unnamed(
    plan: &Plan,
    observed: &Observed,
    unlisted: &BTreeSet<NodeName>,
    consent: &Consent,
) -> Vec<Erasure> {
    let deleted: BTreeSet<&NodeName> = plan.deleted().collect();
    let nodes_with = |is: fn(&Action) -> bool| -> BTreeSet<&NodeName> {
        plan.steps
            .iter()
            .map(|step| &step.action)
            .filter(|action| is(action))
            .filter_map(Action::node)
            .collect()
    };
    let rejoined = nodes_with(|action| matches!(action, Action::Join { rejoin: true, .. }));
    let stopped = nodes_with(|action| matches!(action, Action::Stop { .. }));
    let mut found = Vec::new();
    for (node, seen) in observed.nodes.iter().filter(|(node, _)| !consent.erase.contains(*node)) {
        let deletions = Vec::from_iter(plan.deletes.iter().filter(|lost| lost.node == *node).cloned());
        let has_state = observed.members.contains(node)
            && seen.running.is_some()
            && !seen.is_stopping()
            && seen.engine() != Some(EngineState::Waiting);
        // An Incus or LXD member that rejoins loses only what the plan lists.
        let loses_data = !deletions.is_empty() || !state_disk::has_pools(plan.engine);
        let loses_engine = plan.engine.is_none() && stopped.contains(node) && !seen.has_data_disk();
        let is_unlisted = consent.origin != Origin::Scale && unlisted.contains(node);
        let cause = if has_state && plan.is_in_new_cluster(node) {
            Cause::NewCluster
        } else if has_state && (loses_engine || loses_data && rejoined.contains(node)) {
            Cause::Restart
        } else if is_unlisted && deleted.contains(node) && !deletions.is_empty() {
            Cause::Unlisted
        } else {
            continue;
        };
        found.push(Erasure { node: node.clone(), cause, deletions });
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fixtures::{DATA, as_applied, desired_state, name},
        plan::{DeletionKind, plan},
    };
    use stead_core::EngineKind;

    const BOTH: [&str; 2] = ["node1", "node2"];

    fn causes(
        plan: &Plan,
        observed: &Observed,
        unlisted: &[&str],
        consent: &Consent,
    ) -> Vec<(String, Cause)> {
        let unlisted = unlisted.iter().map(|node| name(node)).collect();
        let found = unnamed(plan, observed, &unlisted, consent);
        found.into_iter().map(|erasure| (erasure.node.to_string(), erasure.cause)).collect()
    }

    fn naming(node: &str) -> Consent {
        Consent { erase: [name(node)].into(), ..Consent::default() }
    }

    #[test]
    fn a_new_cluster_needs_the_names_of_the_running_members() {
        for engine in [EngineKind::Incus, EngineKind::Kubernetes] {
            let desired = desired_state("nodes: 2", 1, engine);
            let mut observed = as_applied(&desired, EngineState::Offline, &BOTH);
            let crashed = observed.nodes.get_mut(&name("node1")).unwrap();
            (crashed.running, crashed.status) = (None, None);
            let plan = plan(&desired, &observed);
            let survivor = [("node2".to_owned(), Cause::NewCluster)];
            assert_eq!(causes(&plan, &observed, &[], &Consent::default()), survivor);
            assert_eq!(causes(&plan, &observed, &[], &naming("node1")), survivor);
            assert_eq!(causes(&plan, &observed, &[], &naming("node2")), []);
        }
    }

    #[test]
    fn a_restart_needs_the_names_of_the_diskless_members_with_data() {
        let restarted = |yaml: &str, engine, records: Option<Vec<Deletion>>| {
            let members = ["node1", "node2", "node3"];
            let mut observed = as_applied(&desired_state(yaml, 1, engine), EngineState::Online, &members);
            observed.records = records;
            let plan = plan(&desired_state(yaml, 2, engine), &observed);
            causes(&plan, &observed, &[], &Consent::default()).len()
        };
        let volume = Deletion { node: name("node2"), kind: DeletionKind::Volume, name: "default/a".into() };
        assert_eq!(restarted("nodes: 3", EngineKind::Incus, None), 3);
        assert_eq!(restarted("nodes: 3", EngineKind::Incus, Some(vec![volume])), 1);
        assert_eq!(restarted("nodes: 3", EngineKind::Incus, Some(Vec::new())), 0);
        assert_eq!(restarted("nodes: 3", EngineKind::Kubernetes, None), 3);
        for engine in [EngineKind::Incus, EngineKind::Kubernetes] {
            assert_eq!(restarted(&format!("nodes: 3\n{DATA}"), engine, None), 0);
        }
    }

    #[test]
    fn a_restart_of_the_only_voter_without_a_disk_makes_a_new_cluster() {
        let with_image = |layer| desired_state("nodes: 2", layer, EngineKind::Incus);
        let mut observed = as_applied(&with_image(1), EngineState::Online, &BOTH);
        observed.records = Some(Vec::new());
        let plan = plan(&with_image(2), &observed);
        assert_eq!(
            causes(&plan, &observed, &[], &Consent::default()),
            BOTH.map(|node| (node.to_owned(), Cause::NewCluster))
        );
    }

    #[test]
    fn a_restart_names_the_ephemeral_instances() {
        let with_image = |layer| desired_state(&format!("nodes: 2\n{DATA}"), layer, EngineKind::Incus);
        let mut observed = as_applied(&with_image(1), EngineState::Online, &BOTH);
        observed.ephemeral =
            vec![Deletion { node: name("node2"), kind: DeletionKind::Instance, name: "job".into() }];
        assert!(plan(&with_image(1), &observed).warnings.is_empty());
        assert_eq!(
            plan(&with_image(2), &observed).warnings,
            ["stopping node2 may delete the ephemeral instance job"]
        );
    }

    #[test]
    fn dropping_the_engine_needs_the_names_of_the_diskless_members() {
        let observed =
            as_applied(&desired_state("nodes: 2", 1, EngineKind::Incus), EngineState::Online, &BOTH);
        let plan = plan(&desired_state("nodes: 2", 1, EngineKind::None), &observed);
        assert_eq!(causes(&plan, &observed, &[], &naming("node1")), [("node2".to_owned(), Cause::Restart)]);
    }

    #[test]
    fn a_disk_that_no_file_has_listed_is_deleted_only_by_name_or_by_scale() {
        let sized = |nodes| desired_state(&format!("nodes: {nodes}\n{DATA}"), 1, EngineKind::Incus);
        let observed = as_applied(&sized(2), EngineState::Online, &BOTH);
        let plan = plan(&sized(1), &observed);
        let from = |origin| Consent { origin, ..Consent::default() };
        assert_eq!(
            causes(&plan, &observed, &["node2"], &from(Origin::File)),
            [("node2".to_owned(), Cause::Unlisted)]
        );
        assert_eq!(causes(&plan, &observed, &[], &from(Origin::File)), []);
        assert_eq!(causes(&plan, &observed, &["node2"], &from(Origin::Scale)), []);
        assert_eq!(causes(&plan, &observed, &["node2"], &naming("node2")), []);
    }
}
