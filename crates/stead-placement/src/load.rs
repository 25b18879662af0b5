//! Summarises member load for display, using the planner's accounting rules.

use crate::{
    model::{
        fair_share::utilisation_ppm,
        problem::{Problem, UNTRACKED},
    },
    plan::Plan,
    policy::Policy,
    resource::Resource,
    snapshot::{MemberName, Snapshot},
};
use serde::Serialize;
use std::collections::BTreeMap;

/// How much of one resource is committed on a member, and the member's capacity. Amounts are in that resource's unit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Load {
    /// The resource that the amounts refer to.
    pub resource: Resource,
    /// The amount currently committed.
    pub now: u64,
    /// The amount committed after the plan is applied.
    pub planned: u64,
    /// The member's capacity, including overcommit.
    pub usable: u64,
}

/// Returns each member's load before and after `plan`, which must have been computed from `snapshot`.
///
/// Resources that are not tracked on a member are omitted, so an offline member has an empty list.
pub fn loads(snapshot: &Snapshot, policy: &Policy, plan: &Plan) -> BTreeMap<MemberName, Vec<Load>> {
    let problem = Problem::new(snapshot, policy);
    let width = problem.width();
    let goes: BTreeMap<_, _> = plan.moves.iter().map(|m| (&m.instance, &m.to)).collect();
    let numbers: BTreeMap<_, _> = problem.members.iter().enumerate().map(|(n, m)| (&m.name, n)).collect();
    let mut committed = vec![(0, 0); problem.usable.len()];
    for (i, instance) in problem.instances.iter().enumerate() {
        let from = problem.start[i] as usize;
        let to = goes.get(&instance.workload.id).and_then(|to| numbers.get(to)).copied().unwrap_or(from);
        for (r, demand) in problem.demand[i * width..(i + 1) * width].iter().enumerate() {
            committed[from * width + r].0 += demand;
            committed[to * width + r].1 += demand;
        }
    }
    let of_member = |(n, name): (usize, MemberName)| {
        let loads = problem.resources.iter().enumerate().filter_map(|(r, resource)| {
            let at = n * width + r;
            let ((now, planned), usable) = (committed[at], problem.usable[at]);
            (usable != UNTRACKED).then(|| Load { resource: resource.clone(), now, planned, usable })
        });
        (name, loads.collect())
    };
    problem.members.iter().map(|m| m.name.clone()).enumerate().map(of_member).collect()
}

/// Returns the highest utilisation of any member and resource before and after `plan`, in parts per million. A
/// resource with less than the highest weight counts in proportion to its weight.
pub fn peak_ppm(snapshot: &Snapshot, policy: &Policy, plan: &Plan) -> (u64, u64) {
    let w = policy.weight_percent;
    let highest = u64::from(w.memory.max(w.cpu).max(w.disk).max(1));
    let weighted = |load: &Load| {
        let weight = u64::from(w.of(&load.resource));
        let ppm = |used| utilisation_ppm(used, load.usable).saturating_mul(weight) / highest;
        (ppm(load.now), ppm(load.planned))
    };
    let all = loads(snapshot, policy, plan);
    all.values().flatten().map(weighted).fold((0, 0), |a, b| (a.0.max(b.0), a.1.max(b.1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan;

    #[test]
    fn a_move_shifts_load_from_source_to_target() {
        let json = r#"{"members":[
            {"name":"a","architectures":["x86_64"],"state":"online","schedulable":"all","memory_mib":4096,"cpu_milli":4000},
            {"name":"b","architectures":["x86_64"],"state":"online","schedulable":"all","memory_mib":4096,"cpu_milli":4000},
            {"name":"c","architectures":["x86_64"],"state":"offline","schedulable":"all","memory_mib":0,"cpu_milli":0}],
          "instances":[
            {"workload":{"id":{"project":"default","name":"c1"},"kind":"container","architecture":"x86_64","limits":{"memory_mib":1024,"cpu_milli":1000}},
             "member":"a","running":true,"migration":"stopped","size_mib":100},
            {"workload":{"id":{"project":"default","name":"c2"},"kind":"container","architecture":"x86_64","limits":{"memory_mib":1024,"cpu_milli":1000}},
             "member":"a","running":true,"migration":"stopped","size_mib":100}]}"#;
        let (snapshot, policy) = (Snapshot::from_json("s.json", json).unwrap(), Policy::default());
        let plan = plan(&snapshot, &policy).unwrap();
        assert_eq!(plan.moves.len(), 1);
        let loads = loads(&snapshot, &policy, &plan);
        let memory = |member: &str| {
            let all = &loads[&MemberName(member.into())];
            all.iter().find(|l| l.resource == Resource::Memory).map(|l| (l.now, l.planned))
        };
        assert_eq!([memory("a"), memory("b"), memory("c")], [Some((2048, 1024)), Some((0, 1024)), None]);
        assert_eq!(peak_ppm(&snapshot, &policy, &plan), (500_000, 250_000));
    }
}
