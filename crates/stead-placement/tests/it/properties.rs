//! Property tests for plans on random clusters. "Impossible" verdicts are verified by exhaustive search.

use crate::common::{Oracle, ViolationKey, policy, snapshot};
use proptest::prelude::*;
use std::collections::BTreeSet;
use stead_placement::{
    Objective, Plan, Policy, Snapshot, check, check_for, plan,
    plan::{Verdict, Violation},
    plan_for,
};

fn planned(s: &Snapshot, p: &Policy) -> Plan {
    let result = plan(s, p).expect("the snapshot is valid");
    if let Err(faults) = check(s, p, &result) {
        let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
        panic!("{}\nplan: {result:#?}", faults.join("\n"));
    }
    result
}

fn after(s: &Snapshot, result: &Plan) -> Snapshot {
    s.with_moves(result.moves.iter().map(|m| (&m.instance, &m.to)))
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_plan_passes_the_checker_and_a_second_is_empty(s in snapshot(1..=9, 0..=40), p in policy()) {
        let result = planned(&s, &p);
        let again = planned(&after(&s, &result), &p);
        prop_assert!(again.moves.is_empty(), "first {:#?}\nthen {:#?}", result.moves, again.moves);
        prop_assert_eq!(again.report.imbalance.before_ppm, result.report.imbalance.after_ppm);
    }

    #[test]
    fn the_same_holds_for_the_peak_objective(s in snapshot(1..=9, 0..=40), p in policy()) {
        let result = plan_for(&s, &p, Objective::Peak).unwrap();
        prop_assert_eq!(check_for(&s, &p, Objective::Peak, &result), Ok(()));
        prop_assert_eq!(plan_for(&after(&s, &result), &p, Objective::Peak).unwrap().moves, []);
    }

    #[test]
    fn snapshot_order_does_not_affect_the_plan(
        (s, mixed) in snapshot(1..=6, 0..=24).prop_flat_map(|s| {
            let members = Just(s.members.clone()).prop_shuffle();
            let instances = Just(s.instances.clone()).prop_shuffle();
            (Just(s), (members, instances).prop_map(|(members, instances)| Snapshot { members, instances }))
        }),
        p in policy(),
    ) {
        prop_assert_eq!(planned(&s, &p), planned(&mixed, &p));
    }

    #[test]
    fn plan_respects_max_moves(s in snapshot(2..=6, 4..=30), mut p in policy(), most in 0usize..6) {
        p.max_moves = Some(most);
        let result = planned(&s, &p);
        prop_assert!(result.moves.len() <= most);
    }

    /// No member's capacity is exceeded when moves run with as much concurrency as their `after` lists allow.
    #[test]
    fn concurrent_moves_never_exceed_capacity(s in snapshot(2..=6, 4..=30), p in policy(), order in any::<u64>()) {
        let result = planned(&s, &p);
        let (mut begun, mut ended) = (vec![false; result.moves.len()], vec![false; result.moves.len()]);
        let mut random = order | 1;
        let mut next = move |n: usize| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            usize::try_from(random % n as u64).unwrap()
        };
        let memory = |id: &stead_placement::snapshot::InstanceId| {
            let i = s.instances.iter().find(|i| i.workload.id == *id).unwrap();
            p.committed(i).memory_mib
        };
        while !ended.iter().all(|e| *e) {
            let mut can: Vec<(usize, bool)> = Vec::new();
            for n in 0..result.moves.len() {
                match (begun[n], ended[n]) {
                    (false, _) if result.moves[n].after.iter().all(|a| ended[*a]) => can.push((n, false)),
                    (true, false) => can.push((n, true)),
                    _ => {}
                }
            }
            let (n, ends) = can[next(can.len())];
            if ends {
                ended[n] = true;
                continue;
            }
            begun[n] = true;
            // While it is moving, an instance counts on both members.
            let to = &result.moves[n].to;
            let member = s.members.iter().find(|m| m.name == *to).unwrap();
            let mut used: u64 = 0;
            for i in &s.instances {
                let id = &i.workload.id;
                let mut at: BTreeSet<_> = BTreeSet::from([&i.member]);
                for (k, m) in result.moves.iter().enumerate().filter(|(_, m)| m.instance == *id) {
                    if begun[k] { at.insert(&m.to); }
                    if ended[k] { at.remove(&m.from); }
                }
                used += if at.contains(to) { memory(id) } else { 0 };
            }
            let usable = member.memory_mib * u64::from(p.overcommit_percent.memory) / 100;
            prop_assert!(used <= usable || memory(&result.moves[n].instance) == 0, "{used} of {usable} on {to}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn verdicts_match_exhaustive_search(s in snapshot(1..=4, 1..=5), p in policy()) {
        let result = planned(&s, &p);
        let oracle = Oracle::new(&s, &p);
        let reachable = oracle.reachable();
        let begin = oracle.violations(oracle.start());
        let reported: BTreeSet<ViolationKey> = result.report.violations.iter().map(ViolationKey::from_violation).collect();
        prop_assert_eq!(begin.keys().cloned().collect::<BTreeSet<_>>(), reported);
        let no_worse = |(w, amount): (&ViolationKey, &u64)| begin.get(w).is_some_and(|before| amount <= before);
        let fewest = reachable.values().filter(|w| w.iter().all(no_worse)).map(|w| w.len()).min().unwrap();
        prop_assert_eq!(result.report.refusals.len(), fewest, "{:#?}", result);
        for refusal in &result.report.refusals {
            let wrong = ViolationKey::from_violation(&refusal.violation);
            let ever = reachable.values().any(|w| !w.contains_key(&wrong));
            match refusal.verdict {
                Verdict::Impossible => prop_assert!(!ever, "{refusal}"),
                Verdict::AtOdds => prop_assert!(ever, "{refusal}"),
                Verdict::NotFound => prop_assert!(false, "a small case was not searched exhaustively: {refusal}"),
            }
        }
        // No placement may have a lower imbalance than the reported bound.
        let least = reachable
            .keys()
            .map(|at| {
                // A misplaced instance already counts as load on its target member, so moving it does not change the
                // fair shares.
                plan(&oracle.snapshot(at), &p).unwrap().report.imbalance.before_ppm
            })
            .min()
            .unwrap();
        prop_assert!(result.report.imbalance.bound_ppm <= least, "{} > {least}", result.report.imbalance.bound_ppm);
    }
}

/// The property tests show that the planner is right when it proves a repair impossible without searching. This test
/// shows that the planner uses those proofs in a cluster that is too large for exhaustive search.
#[test]
fn large_clusters_report_impossible_repairs() {
    let mut s = Snapshot {
        members: (0..40).map(|n| crate::common::member(n, 16, 16)).collect(),
        instances: (0..60).map(|n| crate::common::instance(n, n % 20, 2, 1)).collect(),
    };
    s.instances[0].workload.limits.memory_mib = Some(17);
    s.instances[1].pinned = true;
    let p =
        Policy { drain: [s.members[0].name.clone(), s.members[1].name.clone()].into(), ..Policy::default() };
    let result = planned(&s, &p);
    let reported: Vec<String> = result.report.refusals.iter().map(ToString::to_string).collect();
    insta::assert_snapshot!(reported.join("\n"), @r"
    i0 should not be on n0, which is being drained: impossible: no member has 17 MiB of memory free: the most available is 16 MiB, on n10, even if all movable instances were moved away; n1: is being drained
    i1 should not be on n1, which is being drained: impossible: the instance is tied to its member
    n0 has 17 MiB of memory committed but a capacity of only 16 MiB: impossible: i0 cannot be moved: no member has 17 MiB of memory free: the most available is 16 MiB, on n10, even if all movable instances were moved away; n1: is being drained
    ");
    assert!(
        result
            .report
            .refusals
            .iter()
            .all(|r| matches!(r.violation, Violation::Misplaced { .. } | Violation::Overload { .. }))
    );
}
