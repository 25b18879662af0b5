//! Baseline placement rules to compare the planner with: the engines' default scheduler, random placement, and Incus'
//! automatic rebalancing.
//!
//! Like the real implementations, these rules ignore free capacity and placement groups. They never do anything that a
//! server would reject, such as placing an instance on a member that lacks the instance's storage pool.

use super::workloads::Random;
use std::collections::BTreeMap;
use stead_placement::{
    Policy, Snapshot,
    snapshot::{Instance, Member, MemberName, MemberState, Schedulable},
};

/// A placement rule, which returns the rearranged cluster.
type Rule = fn(&Snapshot, &Policy) -> Snapshot;

pub const RULES: [(&str, Rule); 3] =
    [("fewest instances", fewest), ("random", shuffled), ("incus rebalance", incus)];

/// Returns the members on which the server would accept an instance.
fn eligible<'a>(s: &'a Snapshot, policy: &Policy, i: &Instance) -> Vec<&'a Member> {
    s.members
        .iter()
        .filter(|m| {
            m.state == MemberState::Online
                && m.schedulable == Schedulable::All
                && !policy.drain.contains(&m.name)
                && m.architectures.contains(&i.workload.architecture)
                && i.workload.disk_mib.keys().all(|p| m.pools_mib.contains_key(p))
                && i.workload.networks.is_subset(&m.networks)
        })
        .collect()
}

/// Recreates each instance in turn on the member with the fewest instances.
fn fewest(s: &Snapshot, policy: &Policy) -> Snapshot {
    let mut after = s.clone();
    let mut count: BTreeMap<&MemberName, usize> = s.members.iter().map(|m| (&m.name, 0)).collect();
    s.instances.iter().filter(|i| i.pinned).for_each(|i| *count.entry(&i.member).or_default() += 1);
    for (n, i) in s.instances.iter().enumerate().filter(|(_, i)| !i.pinned) {
        if let Some(m) = eligible(s, policy, i).into_iter().min_by_key(|m| count[&m.name]) {
            after.instances[n].member = m.name.clone();
            *count.entry(&m.name).or_default() += 1;
        }
    }
    after
}

/// Moves each instance to a random member.
fn shuffled(s: &Snapshot, policy: &Policy) -> Snapshot {
    let mut after = s.clone();
    let mut random = Random(3);
    for (n, i) in s.instances.iter().enumerate().filter(|(_, i)| !i.pinned) {
        let eligible = eligible(s, policy, i);
        if !eligible.is_empty() {
            after.instances[n].member = eligible[random.below(eligible.len())].name.clone();
        }
    }
    after
}

/// The default `cluster.rebalance.threshold`: the minimum score difference, as a percentage of the higher score.
const THRESHOLD: i64 = 20;
/// The maximum number of rebalancing runs. Each moves one instance (`cluster.rebalance.batch`).
const RUNS: usize = 5000;

/// Simulates Incus' automatic rebalancing until it stops moving instances.
///
/// The real Incus task moves only VMs that support live migration. Here every instance can move, and an instance's
/// usage is taken to be the resources committed to it. Two quirks of Incus are reproduced. First, an instance's memory
/// is added to the CPU load and vice versa. Second, scores are truncated to eight bits. Each instance moves at most
/// once (`cluster.rebalance.cooldown`).
fn incus(s: &Snapshot, policy: &Policy) -> Snapshot {
    let mut after = s.clone();
    let mut moved = vec![false; s.instances.len()];
    let commitment = |i: &Instance| {
        let c = policy.committed(i);
        ((c.memory_mib << 20) as f64, c.cpu_milli as f64 / 1000.0)
    };
    let score = |m: &Member, (memory, cpu): (f64, f64)| -> u8 {
        // On overflow, keep the low eight bits, as Incus does.
        let eight_bits = |x: f64| x as i64 as u8;
        let memory = eight_bits(memory * 100.0 / (m.memory_mib << 20) as f64);
        let cpu = eight_bits(cpu * 100.0 / (m.cpu_milli / 1000) as f64);
        memory.wrapping_add(cpu) / 2
    };
    for _ in 0..RUNS {
        let mut servers: Vec<(u8, &Member, (f64, f64))> = s
            .members
            .iter()
            .filter(|m| m.state == MemberState::Online && m.schedulable != Schedulable::Manual)
            .filter(|m| !policy.drain.contains(&m.name))
            .map(|m| {
                let on = after.instances.iter().filter(|i| i.member == m.name).map(commitment);
                let used = on.fold((0.0, 0.0), |sum, c| (sum.0 + c.0, sum.1 + c.1));
                (score(m, used), m, used)
            })
            .collect();
        servers.sort_by_key(|(score, m, _)| (std::cmp::Reverse(*score), &m.name));
        let (Some(most), Some(least)) = (servers.first(), servers.last()) else { break };
        if most.0 == 0
            || i64::from(most.0 - least.0) * 100 / i64::from(most.0) < THRESHOLD
            || most.0 == least.0
        {
            break;
        }
        let target = most.0.wrapping_add(least.0) / 2;
        let next = (0..after.instances.len()).find(|n| {
            let i = &after.instances[*n];
            let (memory, cpu) = commitment(i);
            i.member == most.1.name
                && !moved[*n]
                && !i.pinned
                && eligible(s, policy, i).iter().any(|m| m.name == least.1.name)
                && least.0 < target
                && score(least.1, (least.2.0 + cpu.trunc(), least.2.1 + memory)) < target
        });
        let Some(n) = next else { break };
        after.instances[n].member = least.1.name.clone();
        moved[n] = true;
    }
    after
}
