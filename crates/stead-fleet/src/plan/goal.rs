//! Translates a goal, such as draining a member, into a snapshot and a policy for the planner.
//!
//! This module decides which instances may move. `stead-placement` decides where they go, by the same rules for every
//! goal.

use std::collections::BTreeSet;
use stead_placement::{
    Objective, Plan, Policy, Snapshot,
    plan::Violation,
    plan_for,
    policy::MAX_PERCENT,
    settings::ROLES,
    snapshot::{InstanceId, MemberName, SnapshotError},
};

/// The result that a plan should achieve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Goal {
    /// Place all instances according to the policy.
    Balance(Objective),
    /// Drain a member. Instances on other members move only if that frees capacity for the drain.
    Drain(MemberName),
    /// Move instances back to a member. No other instance moves.
    Return {
        member: MemberName,
        /// Instances that no longer exist are ignored.
        instances: BTreeSet<InstanceId>,
    },
    /// Place one instance according to the policy. No other instance moves.
    Place(InstanceId),
}

/// A plan together with the snapshot and policy that the checker needs to verify it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GoalPlan {
    pub snapshot: Snapshot,
    pub policy: Policy,
    pub plan: Plan,
}

impl Goal {
    /// Returns the objective that the checker needs to verify a plan for this goal.
    pub fn objective(&self) -> Objective {
        if let Self::Balance(objective) = self { *objective } else { Objective::default() }
    }

    /// Computes a plan for this goal.
    ///
    /// # Errors
    /// Fails if the snapshot is inconsistent.
    pub fn plan(&self, snapshot: &Snapshot, policy: &Policy) -> Result<GoalPlan, SnapshotError> {
        let plan_with = |snapshot: Snapshot, policy: Policy| -> Result<GoalPlan, SnapshotError> {
            let plan = plan_for(&snapshot, &policy, self.objective())?;
            Ok(GoalPlan { snapshot, policy, plan })
        };
        match self {
            Self::Balance(_) => plan_with(snapshot.clone(), policy.clone()),
            Self::Drain(member) => {
                let mut policy = policy.clone();
                policy.drain.insert(member.clone());
                let minimal = plan_with(pin_others(snapshot, |i| i.member == *member), policy.clone())?;
                if count_remaining(&minimal.plan, member) == 0 {
                    return Ok(minimal);
                }
                // Let other instances move to free capacity, but not to improve the balance.
                policy.tolerance_percent = MAX_PERCENT;
                let extended = plan_with(snapshot.clone(), policy)?;
                Ok(if count_remaining(&extended.plan, member) < count_remaining(&minimal.plan, member) {
                    extended
                } else {
                    minimal
                })
            }
            Self::Return { member, instances } => {
                let mut snapshot = pin_others(snapshot, |i| instances.contains(&i.workload.id));
                // Give the member a unique role and make the instances require it.
                let role = format!("home of {member}");
                for m in snapshot.members.iter_mut().filter(|m| m.name == *member) {
                    m.roles.insert(role.clone());
                }
                for i in snapshot.instances.iter_mut().filter(|i| instances.contains(&i.workload.id)) {
                    let roles = i.workload.settings.entry(ROLES.to_owned()).or_default();
                    *roles = format!("{roles},{role}");
                }
                plan_with(snapshot, policy.clone())
            }
            Self::Place(instance) => {
                plan_with(pin_others(snapshot, |i| i.workload.id == *instance), policy.clone())
            }
        }
    }
}

/// Returns a copy of the snapshot in which every instance that the goal does not allow to move is pinned to its member.
fn pin_others(
    snapshot: &Snapshot,
    takes_part: impl Fn(&stead_placement::snapshot::Instance) -> bool,
) -> Snapshot {
    let mut snapshot = snapshot.clone();
    for i in &mut snapshot.instances {
        i.pinned |= !takes_part(i);
    }
    snapshot
}

/// Counts the instances that the plan fails to move off `member`.
fn count_remaining(plan: &Plan, member: &MemberName) -> usize {
    let stays = |v: &Violation| matches!(v, Violation::Misplaced { member: on, .. } if on == member);
    plan.report.refusals.iter().filter(|r| stays(&r.violation)).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use stead_placement::check;

    /// Builds a snapshot of 8 GiB members. Each instance is given as (name, member, GiB).
    fn cluster(members: &[&str], instances: &[(&str, &str, u64)]) -> Snapshot {
        let member = |name: &&str| {
            serde_json::json!({ "name": name, "architectures": ["x86_64"], "state": "online", "schedulable": "all",
                "memory_mib": 8192, "cpu_milli": 64_000 })
        };
        let instance = |(name, member, gib): &(&str, &str, u64)| {
            serde_json::json!({ "workload": { "id": { "project": "default", "name": name }, "kind": "container",
                "architecture": "x86_64", "limits": { "memory_mib": gib * 1024 } },
                "member": member, "running": true, "migration": "stopped", "size_mib": 100 })
        };
        let all = serde_json::json!({ "members": members.iter().map(member).collect::<Vec<_>>(),
            "instances": instances.iter().map(instance).collect::<Vec<_>>() });
        Snapshot::from_json("s.json", &all.to_string()).unwrap()
    }

    fn moves(goal: &Goal, snapshot: &Snapshot) -> Vec<String> {
        let GoalPlan { snapshot, policy, plan } = goal.plan(snapshot, &Policy::default()).unwrap();
        check(&snapshot, &policy, &plan).unwrap();
        plan.moves.iter().map(|m| format!("{} {}>{}", m.instance, m.from, m.to)).collect()
    }

    #[test]
    fn drain_moves_as_few_instances_as_possible() {
        let empty = Goal::Drain("a".into());
        // c is more loaded than b, but a drain does not rebalance.
        let uneven = cluster(&["a", "b", "c"], &[("x", "a", 1), ("y", "c", 2), ("z", "c", 2)]);
        assert_eq!(moves(&empty, &uneven), ["x a>b"]);
        // The 4 GiB instance fits only after a 2 GiB instance has moved.
        let tight = cluster(&["a", "b", "c"], &[("x", "a", 4), ("y", "b", 3), ("v", "b", 2), ("z", "c", 5)]);
        let moved = moves(&empty, &tight);
        assert!(moved.len() == 2 && moved[1].starts_with("x a>"), "{moved:?}");
    }

    #[test]
    fn place_moves_only_the_given_instance() {
        let id = |name: &str| InstanceId { project: "default".into(), name: name.into() };
        let piled =
            cluster(&["a", "b", "c"], &[("x", "a", 2), ("y", "a", 2), ("new", "a", 2), ("z", "b", 1)]);
        assert_eq!(moves(&Goal::Place(id("new")), &piled), ["new a>c"]);
        let even = cluster(&["a", "b"], &[("x", "a", 2), ("new", "b", 2)]);
        assert_eq!(moves(&Goal::Place(id("new")), &even), Vec::<String>::new());
        assert_eq!(moves(&Goal::Place(id("gone")), &piled), Vec::<String>::new());
    }

    #[test]
    fn instances_return_if_the_member_has_capacity() {
        let home = |names: &[&str]| Goal::Return {
            member: "a".into(),
            instances: names
                .iter()
                .map(|n| InstanceId { project: "default".into(), name: (*n).into() })
                .collect(),
        };
        let away = cluster(&["a", "b"], &[("x", "b", 1), ("y", "b", 2), ("z", "b", 2)]);
        assert_eq!(moves(&home(&["x", "y", "gone"]), &away), ["x b>a", "y b>a"]);
        let full = cluster(&["a", "b"], &[("new", "a", 7), ("x", "b", 4)]);
        let aimed = home(&["x"]).plan(&full, &Policy::default()).unwrap();
        assert_eq!((aimed.plan.moves.len(), aimed.plan.report.refusals.len()), (0, 1));
    }
}
