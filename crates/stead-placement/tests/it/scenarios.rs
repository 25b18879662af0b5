//! Snapshot tests of complete plans for small, hand-written clusters.

use crate::common::{instance, member};
use stead_placement::{
    Plan, Policy, Snapshot, check, plan,
    policy::{Downtime, GroupStrength, Stopped, Unlimited},
    settings,
    snapshot::{Amounts, Constraint, Evacuation, Instance, InstanceKind, MemberState, Migration, PoolName},
};

fn planned(s: &Snapshot, p: &Policy) -> Plan {
    let result = plan(s, p).expect("the snapshot is valid");
    check(s, p, &result).expect("the plan passes the checker");
    result
}

/// Formats a plan as text: moves with their reasons, refusals, findings and the imbalance.
fn lines(result: &Plan) -> String {
    let mut out = String::new();
    for m in &result.moves {
        let reasons: Vec<String> = m.reasons.iter().map(ToString::to_string).collect();
        let after = if m.after.is_empty() { String::new() } else { format!(" after {:?}", m.after) };
        out += &format!("{}: {} -> {} ({}){after}\n", m.instance, m.from, m.to, reasons.join(", "));
    }
    for refusal in &result.report.refusals {
        out += &format!("refused: {refusal}\n");
    }
    for finding in &result.report.findings {
        out += &format!("note: {finding}\n");
    }
    let i = result.report.imbalance;
    let percent = |ppm: u64| ppm as f64 / 1e6;
    out + &format!(
        "imbalance {:.2} -> {:.2}, bound {:.2}\n",
        percent(i.before_ppm),
        percent(i.after_ppm),
        percent(i.bound_ppm)
    )
}

/// Builds a cluster from member sizes in GiB and `(member, GiB)` instances. Only memory is a constraint.
fn cluster(members: &[u64], instances: &[(usize, u64)]) -> Snapshot {
    Snapshot {
        members: members.iter().enumerate().map(|(n, gib)| member(n, gib << 10, 64_000)).collect(),
        instances: instances
            .iter()
            .enumerate()
            .map(|(n, (on, gib))| instance(n, *on, gib << 10, 0))
            .collect(),
    }
}

fn group(i: &mut Instance, name: &str, mode: &str, strength: &str) {
    for (key, value) in
        [(settings::GROUP, name), (settings::GROUP_MODE, mode), (settings::GROUP_STRENGTH, strength)]
    {
        i.workload.settings.insert(key.to_owned(), value.to_owned());
    }
}

#[test]
fn ten_instances_piled_on_one_member() {
    let s = cluster(&[16, 16, 16], &[(0, 1); 10]);
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i0: n0 -> n2 (balance)
    i1: n0 -> n2 (balance)
    i2: n0 -> n1 (balance)
    i3: n0 -> n1 (balance)
    i5: n0 -> n2 (balance)
    other/i4: n0 -> n1 (balance)
    imbalance 3.00 -> 1.20, bound 1.20
    ");
    let quiet = Policy { downtime: Downtime::None, ..Policy::default() };
    insta::assert_snapshot!(lines(&planned(&s, &quiet)), @"imbalance 1.00 -> 1.00, bound 1.00");
}

/// Two full members swap instances through a third member that has spare capacity.
#[test]
fn swap_uses_a_third_member() {
    let mut s = cluster(&[8, 8, 8], &[(0, 8), (1, 8), (2, 1)]);
    s.members[0].roles.insert("red".to_owned());
    s.members[1].roles.insert("blue".to_owned());
    s.members[2].roles.extend(["red".to_owned(), "blue".to_owned()]);
    s.instances[2].pinned = true;
    for (n, role) in ["blue", "red"].into_iter().enumerate() {
        s.instances[n].workload.settings.insert(settings::ROLES.to_owned(), role.to_owned());
    }
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    refused: i0 should not be on n0, which lacks the role blue: impossible: no member has 8 GiB of memory free: the most available is 7 GiB, on n2
    refused: i1 should not be on n1, which lacks the role red: impossible: no member has 8 GiB of memory free: the most available is 7 GiB, on n2
    imbalance 1.41 -> 1.41, bound 1.00
    ");
    s.members[2].memory_mib = 9 << 10;
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i0: n0 -> n2 (must leave its member)
    i1: n1 -> n0 (must leave its member) after [0]
    imbalance 1.47 -> 1.47, bound 1.00
    ");
}

#[test]
fn drain_moves_as_much_as_fits() {
    let mut s = cluster(&[16, 16, 8], &[(0, 12), (0, 2), (1, 6), (2, 2)]);
    s.instances[1].pinned = true;
    let p = Policy { drain: [s.members[0].name.clone()].into(), ..Policy::default() };
    insta::assert_snapshot!(lines(&planned(&s, &p)), @r"
    i2: n1 -> n2 (frees capacity)
    i0: n0 -> n1 (must leave its member) after [0]
    i3: n2 -> n1 (balance) after [0]
    refused: i1 should not be on n0, which is being drained: impossible: the instance is tied to its member
    imbalance 1.00 -> 1.05, bound 1.00
    ");
}

#[test]
fn groups_are_repaired_before_balance() {
    let mut s = cluster(&[16, 16, 16], &[(0, 2), (0, 2), (1, 2), (2, 2), (1, 1), (2, 1)]);
    group(&mut s.instances[0], "web", "spread", "strict");
    group(&mut s.instances[1], "web", "spread", "strict");
    group(&mut s.instances[4], "db", "compact", "preferred");
    group(&mut s.instances[5], "db", "compact", "preferred");
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i0: n0 -> n1 (group web)
    i2: n1 -> n0 (balance) after [0]
    imbalance 1.20 -> 1.20, bound 1.20
    ");
    for instance in &mut s.instances[2..4] {
        group(instance, "web", "compact", "preferred");
    }
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    refused: instances of the strictly spread group web share a member: impossible: the group has 4 instances but only 3 eligible members
    note: group web: i0 and i2 have different values for user.stead.group.mode; using the value from i0
    note: group web: i0 and i2 have different values for user.stead.group.strength; using the value from i0
    imbalance 1.20 -> 1.20, bound 1.20
    ");
}

#[test]
fn immovable_load_does_not_count_as_imbalance() {
    let mut s = cluster(&[16, 16, 16], &[(0, 12), (1, 3), (1, 3), (2, 3), (2, 3)]);
    s.instances[0].workload.settings.insert(settings::PIN.to_owned(), "true".to_owned());
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @"imbalance 1.01 -> 1.01, bound 1.01");
}

/// Draining n0 and repairing the overload on n1 compete for the same capacity. The overload could be repaired on its
/// own, so it must not be reported as impossible.
#[test]
fn competing_repairs_are_not_reported_as_impossible() {
    let s = cluster(&[8, 8, 12], &[(0, 9), (1, 7), (1, 7), (0, 9), (0, 9)]);
    let result = planned(&s, &Policy { drain: [s.members[0].name.clone()].into(), ..Policy::default() });
    insta::assert_snapshot!(lines(&result), @r"
    i0: n0 -> n2 (must leave its member, memory overcommitted)
    refused: i3 should not be on n0, which is being drained: conflicts with other constraints: no member has 9 GiB of memory free: the most available is 3 GiB, on n2
    refused: other/i4 should not be on n0, which is being drained: conflicts with other constraints: no member has 9 GiB of memory free: the most available is 3 GiB, on n2
    refused: n0 has 18 GiB of memory committed but a capacity of only 8 GiB: impossible: 10 GiB must be moved off this member, but the other members have only 3 GiB free in total
    refused: n1 has 14 GiB of memory committed but a capacity of only 8 GiB: conflicts with other constraints: 6 GiB must be moved off this member, but no other member has more than 3 GiB free (on n2)
    imbalance 1.00 -> 1.00, bound 1.00
    ");
}

/// Stopping an ephemeral instance deletes it, so it moves only if it supports live migration or is already stopped.
#[test]
fn ephemeral_instances_are_moved_only_live() {
    let mut s = cluster(&[16, 16, 16], &[(0, 2), (0, 2), (0, 2), (0, 2)]);
    for i in &mut s.instances {
        i.ephemeral = true;
    }
    s.instances[1].migration = Migration::Refresh;
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @"imbalance 1.00 -> 1.00, bound 1.00");
    s.instances[2].migration = Migration::Live;
    s.instances[3].running = false;
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i2: n0 -> n1 (balance)
    i3: n0 -> n2 (balance)
    imbalance 2.50 -> 1.00, bound 1.00
    ");
    let drain = Policy { drain: [s.members[0].name.clone()].into(), ..Policy::default() };
    insta::assert_snapshot!(lines(&planned(&s, &drain)), @r"
    i2: n0 -> n1 (must leave its member)
    i3: n0 -> n2 (must leave its member)
    refused: i0 should not be on n0, which is being drained: impossible: the instance is ephemeral, so stopping it for a move would delete it
    refused: i1 should not be on n0, which is being drained: impossible: the instance is ephemeral, so stopping it for a move would delete it
    imbalance 1.00 -> 1.00, bound 1.00
    ");

    // The checker rejects any plan that moves such an instance.
    s.instances[0].ephemeral = false;
    let harmful = planned(&s, &drain);
    assert!(harmful.moves.iter().any(|m| m.instance == s.instances[0].workload.id));
    s.instances[0].ephemeral = true;
    let faults = check(&s, &drain, &harmful).unwrap_err();
    assert!(faults.iter().any(|f| f.what.contains("i0 must not be moved")), "{faults:?}");
}

/// When an evacuated member is drained, instances that the evacuation stopped count as running and are moved. Instances
/// with `cluster.evacuate=stop` stay.
#[test]
fn drain_respects_evacuation_settings() {
    let mut s = cluster(&[16, 16, 16], &[(0, 4), (0, 4), (0, 4), (1, 4)]);
    s.members[0].state = MemberState::Evacuated;
    for i in &mut s.instances[..3] {
        (i.running, i.resumes) = (false, true);
    }
    s.instances[1].evacuation = Evacuation::Stop;
    s.instances[2].evacuation = Evacuation::LiveOnly;
    let drain = Policy {
        drain: [s.members[0].name.clone()].into(),
        stopped: Stopped::Ignore,
        downtime: Downtime::None,
        ..Policy::default()
    };
    insta::assert_snapshot!(lines(&planned(&s, &drain)), @r"
    i0: n0 -> n2 (must leave its member)
    i2: n0 -> n1 (must leave its member)
    refused: i1 should not be on n0, which is being drained: impossible: the instance's cluster.evacuate setting keeps it on its member
    imbalance 1.00 -> 1.33, bound 1.00
    ");
    // The same settings apply when balancing without a drain.
    s.members[0].state = MemberState::Online;
    for i in &mut s.instances[..3] {
        (i.running, i.resumes) = (true, false);
    }
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i0: n0 -> n2 (balance)
    imbalance 1.75 -> 1.00, bound 1.00
    ");
}

/// The planner avoids a member on which the engine would reject the instance.
#[test]
fn excluded_member_is_avoided() {
    let mut s = cluster(&[16, 16, 16], &[(0, 8), (0, 8), (2, 2)]);
    let n1 = s.members[1].name.clone();
    for i in &mut s.instances[..2] {
        i.workload.barred.insert(n1.clone(), Constraint::LeftOver(PoolName::from("local")));
    }
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i0: n0 -> n2 (balance)
    i2: n2 -> n1 (balance)
    imbalance 2.67 -> 1.33, bound 1.33
    ");
    let n2 = s.members[2].name.clone();
    s.instances[0].workload.barred.insert(n2.clone(), Constraint::Parent("br7".to_owned()));
    s.instances[1]
        .workload
        .barred
        .insert(n2, Constraint::Volume { pool: PoolName::from("local"), name: "data".to_owned() });
    let drain = Policy { drain: [s.members[0].name.clone()].into(), ..Policy::default() };
    insta::assert_snapshot!(lines(&planned(&s, &drain)), @r"
    refused: i0 should not be on n0, which is being drained: impossible: no other member is eligible for the instance; n1: has a leftover volume with the instance's name in pool local; n2: has no interface br7
    refused: i1 should not be on n0, which is being drained: impossible: no other member is eligible for the instance; n1: has a leftover volume with the instance's name in pool local; n2: has no volume data in pool local
    imbalance 2.00 -> 2.00, bound 2.00
    ");
}

/// An offline member is reported as a finding, and the remaining members are still balanced.
#[test]
fn offline_member_is_reported_and_skipped() {
    let mut s = cluster(&[16, 16, 0], &[(0, 4), (0, 4), (2, 4), (2, 4)]);
    s.members[2].state = MemberState::Offline;
    (s.members[2].cpu_milli, s.members[2].pools_mib) = (0, Default::default());
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i0: n0 -> n1 (balance)
    note: n2 is offline, so its 2 instances are neither moved nor counted
    imbalance 2.00 -> 1.00, bound 1.00
    ");
    let drain = Policy { drain: [s.members[2].name.clone()].into(), ..Policy::default() };
    insta::assert_snapshot!(lines(&planned(&s, &drain)), @r"
    i0: n0 -> n1 (balance)
    refused: i2 should not be on n2, which has no pool local and is being drained: impossible: the instance's member is offline
    refused: i3 should not be on n2, which has no pool local and is being drained: impossible: the instance's member is offline
    note: n2 is offline, so its 2 instances are neither moved nor counted
    imbalance 2.00 -> 1.00, bound 1.00
    ");
}

/// With four members in two racks, two instances on different members of the same rack still need to be spread.
#[test]
fn groups_are_spread_across_failure_domains_first() {
    let mut s = cluster(&[16, 16, 16, 16], &[(0, 4), (1, 4), (2, 4), (3, 4)]);
    for (n, m) in s.members.iter_mut().enumerate() {
        m.domain = Some(format!("rack{}", n / 2));
    }
    group(&mut s.instances[0], "web", "spread", "strict");
    group(&mut s.instances[1], "web", "spread", "strict");
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i0: n0 -> n2 (group web across domains)
    i2: n2 -> n0 (balance) after [0]
    imbalance 1.00 -> 1.00, bound 1.00
    ");
    // Define the same domains through cluster groups. Three instances are split as evenly as possible across two
    // domains.
    for (n, m) in s.members.iter_mut().enumerate() {
        m.domain = None;
        m.cluster_groups.insert(format!("rack{}", n / 2));
    }
    group(&mut s.instances[2], "web", "spread", "strict");
    s.instances[2].member = s.members[1].name.clone();
    let mut p = Policy { domain_groups: vec!["rack0".to_owned(), "rack1".to_owned()], ..Policy::default() };
    insta::assert_snapshot!(lines(&planned(&s, &p)), @r"
    i1: n1 -> n2 (group web, balance)
    imbalance 2.00 -> 1.00, bound 1.00
    ");
    p.group.domains = GroupStrength::Strict;
    insta::assert_snapshot!(lines(&planned(&s, &p)), @r"
    i1: n1 -> n2 (group web, balance)
    refused: instances of group web share a failure domain, but the group requires separate domains: impossible: the group has 3 instances, but its eligible members span only 2 failure domains
    imbalance 2.00 -> 1.00, bound 1.00
    ");
}

/// There are two racks, and thirty groups of two instances each all start in the first rack. Every group must end up
/// spanning both racks.
#[test]
fn no_pair_is_left_in_one_rack() {
    let mut s = cluster(&[16; 10], &[]);
    for (n, m) in s.members.iter_mut().enumerate() {
        m.domain = Some(format!("rack{}", n % 2));
    }
    for n in 0..60 {
        let mut i = instance(n, 2 * (n % 5), 2 << 10, 0);
        i.workload.id.project = "default".to_owned();
        group(&mut i, &format!("pair{}", n / 2), "spread", "strict");
        s.instances.push(i);
    }
    let result = planned(&s, &Policy::default());
    assert_eq!(result.report.refusals, []);
    assert!(
        result.report.groups.iter().all(|g| (g.pairs_after, g.domain_pairs_after) == (0, 0)),
        "{result:#?}"
    );
}

/// If the other rack is full, the planner swaps instances.
#[test]
fn full_members_swap_instances_to_spread_a_group() {
    let mut s = cluster(&[16; 4], &[(0, 4), (1, 4), (2, 2), (3, 2)]);
    for (n, m) in s.members.iter_mut().enumerate() {
        m.domain = Some(format!("rack{}", n / 2));
    }
    group(&mut s.instances[0], "web", "spread", "strict");
    group(&mut s.instances[1], "web", "spread", "strict");
    // Fill each member until only 2 GiB is free.
    for (n, gib) in [(0, 10), (1, 10), (2, 12), (3, 12)] {
        let mut full = instance(10 + n, n, gib << 10, 0);
        full.pinned = true;
        s.instances.push(full);
    }
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i2: n2 -> n0 (frees capacity)
    i0: n0 -> n2 (group web across domains) after [0]
    imbalance 1.00 -> 1.14, bound 1.00
    ");
}

/// A container without limits is sized by its measured usage, and a virtual machine by the engine's default size.
#[test]
fn containers_without_limits_use_measured_usage() {
    let mut s = cluster(&[16, 16], &[(0, 0), (0, 0), (0, 0), (0, 0)]);
    for (i, used_mib) in s.instances.iter_mut().zip([6000, 100, 100, 100]) {
        i.workload.limits = Amounts::default();
        i.measured = Amounts { memory_mib: Some(used_mib), cpu_milli: Some(100) };
    }
    s.instances[3].workload.kind = InstanceKind::VirtualMachine;
    insta::assert_snapshot!(lines(&planned(&s, &Policy::default())), @r"
    i0: n0 -> n1 (balance)
    imbalance 2.00 -> 1.60, bound 1.60
    ");
    let limits = Policy { unlimited: Unlimited::Default, ..Policy::default() };
    insta::assert_snapshot!(lines(&planned(&s, &limits)), @r"
    i3: n0 -> n1 (balance)
    imbalance 2.00 -> 1.20, bound 1.00
    ");
}

#[test]
fn a_snapshot_may_be_larger_than_other_files() {
    let large = cluster(&[64; 1000], &(0..20_000).map(|n| (n % 1000, 1)).collect::<Vec<_>>());
    let json = serde_json::to_string_pretty(&large).unwrap();
    assert!(json.len() > 4 << 20, "{}", json.len());
    assert!(Snapshot::from_json("large.json", &json).unwrap() == large);
}
